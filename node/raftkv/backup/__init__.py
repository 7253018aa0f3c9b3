"""Backups, continuous archiving and restores, independent of the command line.

`repository` lists and stores the files, in a `folder` or a `bucket`, with optional `encryption`.
`verify` takes a backup, and `archiver` records every change after it from a `stream`. `source`
selects what to restore, with `lineage` choosing the cluster and `timeline` the point in time.
`restore` builds the new data directory from a `backup_file` or an `etcd_snapshot`. `upload` sends
the same input to a running node, which restores it `in_place`.
"""
