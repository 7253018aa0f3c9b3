"""The commands that show or change a cluster and its members."""
