"""The commands that start nodes, or prepare for that."""
