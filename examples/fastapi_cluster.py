"""FastAPI: every replica registers itself, and one of them runs a periodic job.

    uvicorn --app-dir examples fastapi_cluster:app

Both recover from an outage by themselves, and never cancel the lifespan, as a lease or lock would.
"""

import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI

from raftkv.client import Client, Term

NAME = f"{socket.gethostname()}:{os.getpid()}"
TTL_SECONDS = 3


async def lead(term: Term) -> None:
    while not await term.wait(1):
        await app.state.client.increment("ticks", fence=term.fence)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with Client() as app.state.client:
        client = app.state.client
        async with (
            client.register(f"replicas/{NAME}", NAME, ttl_seconds=TTL_SECONDS),
            client.election("leader/ticks").campaign(lead, value=NAME, ttl_seconds=TTL_SECONDS),
        ):
            yield


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def index() -> list[str]:
    return [item.text async for item in app.state.client.range("replicas/")]
