"""A real node that requires a token, and a client's token file, for tests that rotate the token."""

from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from tests.support.embedded import EmbeddedNode, embedded_node
from tests.support.waiting import until_sync


@dataclass
class Rotation:
    node: EmbeddedNode
    file: Path  # the client's, which starts with the token "first"
    allowed: Path  # the node's

    def allow(self, *tokens):
        """Make the node accept only ``tokens``, and wait until it does."""
        marker = "marker-" + "-".join(tokens)
        _write_allowed(self.allowed, marker, *tokens)
        headers = {"Authorization": f"Bearer {marker}"}
        until_sync(lambda: self.node.call("GET", "/v1/status", headers=headers)[0] == 200)

    def replace(self, token):
        """Give the client a new token, and withdraw all earlier ones."""
        _replace(self.file, f"{token}\n")
        self.allow(token)


@contextmanager
def node_with_rotation(directory, monkeypatch):
    """Yield a `Rotation`, whose node is in RAFTKV_ENDPOINTS."""
    monkeypatch.setattr("raftkv.server.process.security.POLL_SECONDS", 0.02)
    file, allowed = directory / "client" / "token", directory / "allowed"
    file.parent.mkdir()
    _replace(file, "first\n")
    _write_allowed(allowed, "first")
    with embedded_node(auth_token_file=allowed) as node:
        node.headers = {"Authorization": "Bearer root"}
        monkeypatch.setenv("RAFTKV_ENDPOINTS", node.url)
        yield Rotation(node, file, allowed)


def _write_allowed(file, *tokens):
    digests = (sha256(token.encode()).hexdigest() for token in ("root", *tokens))
    _replace(file, "".join(f"{digest} admin\n" for digest in digests))


def _replace(file, text):
    new = file.with_suffix(".new")
    new.write_text(text)
    new.replace(file)
