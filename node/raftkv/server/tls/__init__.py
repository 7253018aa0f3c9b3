"""TLS for client and peer connections, and the built-in CA."""
