"""Runs the node on asyncio: its turns, its disk queues and its volume."""
