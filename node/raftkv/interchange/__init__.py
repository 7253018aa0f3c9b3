"""Import and export of keys and values in the file formats of RaftKV and other tools.

`files` detects formats and opens sources and targets. `dumps`, `trees` and `folders` convert
between files and records, and `transfer` moves records into and out of a cluster.
"""
