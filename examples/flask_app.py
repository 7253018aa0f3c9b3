"""Flask: notes shared by all workers.

    flask --app examples/flask_app.py run
    curl -X PUT --data 'buy milk' http://127.0.0.1:5000/notes/today

The client is thread-safe, and a forking server such as gunicorn can preload it.
"""

from flask import Flask, abort, request

from raftkv.client import ClientError, SyncClient

app = Flask(__name__)
client = SyncClient()  # uses RAFTKV_ENDPOINTS, or `raftkv local`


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
