"""The commands for leases and locks."""
