"""Pure functions that turn the desired and the observed state into actions. No I/O, no clock."""
