"""How work shares the event loop: turns, slices of time, and threads."""
