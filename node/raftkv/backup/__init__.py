"""Backups, continuous archiving and restores, independent of the command line.

`repository` lists and stores the files, in a `folder` or a `bucket`, with optional `encryption`.
`download` takes a backup, `verify` tests it, and `archiver` records every change after it from a
`stream`. `source` selects what to restore, with `lineage` choosing the cluster and `timeline` the
point in time. `restore` builds the new data directory from a `backup_file`, an `etcd_snapshot` or
a member's `data_directory`. `upload` sends the same input to a running node, which restores it
`in_place`.
"""
