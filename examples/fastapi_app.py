"""FastAPI: notes shared by all workers.

    fastapi run examples/fastapi_app.py
    curl -X PUT --data 'buy milk' http://127.0.0.1:8000/notes/today

The lifespan handler opens the client in the application's event loop.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request, Response

from raftkv.client import Client

client = Client()


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    async with client:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/notes/{name}")
async def show(name: str) -> Response:
    item = await client.get(f"notes/{name}")
    if item is None:
        raise HTTPException(404)
    return Response(item.value)


@app.put("/notes/{name}")
async def save(name: str, request: Request) -> dict[str, int]:
    return {"version": (await client.put(f"notes/{name}", await request.body())).version}
