"""What every writer of files shares: durability, ownership, and yielding to the log."""
