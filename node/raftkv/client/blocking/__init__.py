"""The parts of `SyncClient` that wrap blocks and streams of the asyncio client."""
