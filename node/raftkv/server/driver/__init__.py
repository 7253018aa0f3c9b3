"""Runs the node on asyncio: its turns, its disk lanes and its volume."""
