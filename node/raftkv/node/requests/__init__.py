"""Tracks each client request from its arrival until it has a response."""
