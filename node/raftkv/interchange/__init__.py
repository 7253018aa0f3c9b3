"""Import and export of keys and values in the file formats of RaftKV and other tools.

`files` opens sources and targets, and leaves those of an unknown format to `guessing`. `dumps`,
`trees` and `folders` convert between files and records, and `inputs` places records under a prefix.
`transfer` moves them into and out of a cluster, and `plans` writes only the differences.
"""
