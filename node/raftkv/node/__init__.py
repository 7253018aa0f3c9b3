"""A complete node without asyncio or I/O: it consumes events and produces effects."""
