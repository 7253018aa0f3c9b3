"""Keeps the store within its quota, and the node within its volume."""
