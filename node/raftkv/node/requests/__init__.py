"""Tracks each request until it has a response, and adds the commands of the leader itself."""
