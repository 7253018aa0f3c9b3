"""The same as `examples/script.py`, with asyncio."""

import asyncio
import os

from raftkv.client import Client


async def main() -> None:
    async with Client(os.environ.get("RAFTKV_ENDPOINTS", "http://127.0.0.1:7400")) as client:
        await client.put("greetings/english", "hello")
        item = await client.get("greetings/english")
        print(item.value.decode() if item else "not found")
        async for each in client.range("greetings/"):
            print(each.key.decode(), "=", each.value.decode())


asyncio.run(main())
