"""How the tests of the client and the command line set up a real node, inspect it, and wait."""

import asyncio
import hashlib
import json
import re
import signal
import subprocess
import sys
import textwrap
from contextlib import contextmanager

from tests.support.embedded import embedded_node

WAIT_SECONDS = 60

NO_SESSION = "raftkv:" + "0" * 20


def skippable_clock():
    """Return a function that advances the running loop's clock, but not that of any node."""
    loop, skipped = asyncio.get_running_loop(), []
    now = loop.time
    loop.time = lambda: now() + sum(skipped)
    return skipped.append


def renew_often(monkeypatch):
    """Renew a TTL of 600 s every 50 ms, so that a loss is noticed soon and nothing expires."""
    monkeypatch.setattr("raftkv.client.keepalive._RENEWALS_PER_TTL", 12_000)


def lock_tokens(node):
    return {lock["name"]: lock["token"] for lock in node.json("GET", "/v1/locks")["locks"]}


def hold_lock(node, name):
    node.json("POST", f"/v1/locks/{name}", {"ttl": "1h", "owner": "other"})


def break_lock(node, name):
    """Take a lock away from its holder, unless it has expired already."""
    if token := lock_tokens(node).get(name):
        node.call("DELETE", f"/v1/locks/{name}?token={token}")


async def open_session(client, node):
    """Let the client get its session, so that a fault hits its next write and not that exchange."""
    while not node.relay.requests or node.relay.requests[-1].headers.get(
        "Idempotency-Key", NO_SESSION
    ).startswith(NO_SESSION):
        await client.delete("a key that does not exist")
    node.relay.requests.clear()


def requests_to(node, path):
    return [request for request in node.relay.requests if request.path == path]


def transaction_sizes(node):
    """Return the number of operations in each transaction, however often it was sent."""
    bodies = {each.headers["Idempotency-Key"]: each.body for each in node.relay.requests}
    return [len(json.loads(body)["success"]) for body in bodies.values()]


def write_token_file(file, **grants):
    """Give each token its grant, such as `secret="read app/"`, and return the file."""
    new = file.with_suffix(".new")
    new.write_text(
        "".join(
            f"{hashlib.sha256(token.encode()).hexdigest()} {grant}\n"
            for token, grant in grants.items()
        )
    )
    return new.replace(file)


def tls_flags(ca):
    issued = ca.issue("node")
    return {"tls_cert": issued.cert, "tls_key": issued.key}


@contextmanager
def node_with_tokens(directory, *tokens, **flags):
    """Each token may use only the keys in "<token>/", so a success shows which one was sent."""
    grants = {"root": "admin"} | {token: f"write {token}/" for token in tokens}
    file = write_token_file(directory / f"tokens-{'-'.join(tokens)}", **grants)
    with embedded_node(auth_token_file=file, **flags) as node:
        node.headers = {"Authorization": "Bearer root"}
        yield node


def served_routes(node):
    """Return the routes of the requests that a node has served, except for this test's probes."""
    status, metrics = node.call("GET", "/metrics")
    routes = set(re.findall(r'raftkv_http_requests_total{.*route="(.*)"}', metrics.decode()))
    assert (status, "/readyz" in routes) == (200, True)
    return routes - {"/readyz", "/metrics"}


def shown(node):
    return {request.headers.get("Authorization") for request in node.relay.requests}


def run(node, program: str, *, stop: bool = False) -> tuple[int, str, str]:
    """Run a program that has ``client``; return its exit code, stdout and stderr.

    With ``stop``, interrupt it with Ctrl-C.
    """
    preamble = "import os, signal, sys\nfrom raftkv.client import SyncClient\n"
    # A shell starts its background jobs with SIGINT ignored, which their children inherit.
    preamble += "signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    preamble += f"client = SyncClient({node.url!r}, prefer_leader=False, timeout_seconds=60)\n"
    command = [sys.executable, "-W", "ignore", "-c", preamble + textwrap.dedent(program)]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            if stop:
                assert process.stdout is not None
                assert process.stdout.readline() == "ready\n"
                process.send_signal(signal.SIGINT)
            output, errors = process.communicate(timeout=100)
        finally:
            process.kill()
    return process.returncode, output, errors
