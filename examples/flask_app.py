"""Flask: notes shared by all workers, and a setting that every worker follows.

    gunicorn --chdir examples --workers 2 'flask_app:create_app()'
    curl -X PUT --data 'buy milk' http://127.0.0.1:8000/notes/today
    echo 'title: Errands' | raftkv apply - --prefix notes-settings/

Any worker class will do, with or without --preload. The factory creates the client, so that a test
can point it at another store first.
"""

import os
from dataclasses import dataclass

from flask import Flask, abort, request

from raftkv.client import ClientError, SyncClient


@dataclass
class Config:
    title: str = "Notes"


def report(_old: Config, new: Config) -> None:
    print(f"process {os.getpid()} has the title {new.title}", flush=True)


def create_app() -> Flask:
    app = Flask(__name__)
    client = SyncClient()  # uses RAFTKV_ENDPOINTS, or `raftkv local`
    settings = client.settings("notes-settings/", Config, default=Config(), on_change=report).open()

    @app.get("/")
    def index() -> dict[str, object]:
        return {"title": settings.value.title, "process": os.getpid()}

    @app.get("/notes/<name>")
    def show(name: str) -> bytes:
        item = client.get(f"notes/{name}")
        return item.value if item else abort(404)

    @app.put("/notes/<name>")
    def save(name: str) -> dict[str, int]:
        return {"version": client.put(f"notes/{name}", request.get_data()).version}

    @app.errorhandler(ClientError)
    def failed(error: ClientError) -> tuple[str, int]:
        return f"{error}\n", 503

    return app
