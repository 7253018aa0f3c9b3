"""Addresses, listening sockets and their options, for clients and peers alike."""
