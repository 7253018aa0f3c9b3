"""This member's copy of the data: opening it, applying entries to it, and verifying it."""
