"""The same as `examples/script.py`, with asyncio."""

import asyncio

from raftkv.client import Client


async def main() -> None:
    async with Client() as client:
        await client.put("greetings/english", "hello")
        item = await client.get("greetings/english")
        print(item.text if item else "not found")
        async for each in client.range("greetings/"):
            print(each.key.decode(), "=", each.text)


asyncio.run(main())
