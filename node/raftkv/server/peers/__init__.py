"""Connections between nodes: framing, handshakes, reconnection and peer addresses."""
