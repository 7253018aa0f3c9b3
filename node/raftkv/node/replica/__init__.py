"""This member's copy of the data: opening it, its disk tasks, and verifying it."""
