"""Executes calls on sockets. `base` has the loop, and its two back ends differ in how they wait."""
