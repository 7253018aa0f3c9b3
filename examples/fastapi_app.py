"""FastAPI: notes shared by all workers, and a setting that every worker follows.

    uvicorn --app-dir examples --workers 2 fastapi_app:app
    curl -X PUT --data 'buy milk' http://127.0.0.1:8000/notes/today
    echo 'title: Errands' | raftkv apply - --prefix notes-settings/

The lifespan handler creates the client: in the application's event loop, and after a test has
pointed RAFTKV_ENDPOINTS at its own store.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from fastapi import FastAPI, HTTPException, Request, Response

from raftkv.client import Client


@dataclass
class Config:
    title: str = "Notes"


def report(_old: Config, new: Config) -> None:
    print(f"process {os.getpid()} has the title {new.title}", flush=True)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with (
        Client() as client,  # uses RAFTKV_ENDPOINTS, or `raftkv local`
        client.settings("notes-settings/", Config, default=Config(), on_change=report) as settings,
    ):
        app.state.client, app.state.settings = client, settings
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def index() -> dict[str, object]:
    return {"title": app.state.settings.value.title, "process": os.getpid()}


@app.get("/notes/{name}")
async def show(name: str) -> Response:
    item = await app.state.client.get(f"notes/{name}")
    if item is None:
        raise HTTPException(404)
    return Response(item.value)


@app.put("/notes/{name}")
async def save(name: str, request: Request) -> dict[str, int]:
    written = await app.state.client.put(f"notes/{name}", await request.body())
    return {"version": written.version}
