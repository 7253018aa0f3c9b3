"""Backups, continuous archiving and restores. Knows nothing of the command line."""
