"""The commands that belong to no other section of `raftkv --help`."""
