"""What the tests of several commands ask a real node, and how they wait."""

import hashlib
import signal
import threading
import time

from tests.client.fault_relay import Fault, in_turn

WAIT_SECONDS = 60


def wait_until(condition):
    ends_at = time.monotonic() + WAIT_SECONDS
    pause = threading.Event()
    while not condition():
        assert time.monotonic() < ends_at
        pause.wait(0.01)


def keys_of(node):
    return [item["key"] for item in node.json("GET", "/v1/kv")["items"]]


def locks_of(node):
    return node.json("GET", "/v1/locks")["locks"]


def release_lock(node, name):
    """Take a lock away from its holder, unless it has expired already."""
    for lock in locks_of(node):
        if lock["name"] == name:
            node.call("DELETE", f"/v1/locks/{name}?token={lock['token']}")


def writes_to(node):
    return [request for request in node.relay.requests if request.method != "GET"]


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


def restore_signals():
    """For `preexec_fn`: background jobs inherit SIGINT as ignored, and `nohup` ignores SIGHUP."""
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)


class _Recording(Fault):
    """Leaves a response as it is, and keeps its body."""

    def __init__(self):
        super().__init__()
        self.body = bytearray()

    def apply(self, response):
        self.body[:] = response.partition(b"\r\n\r\n")[2]
        return response, False


def record_response(node):
    """Return a buffer that receives the body of the next response."""
    recording = _Recording()
    node.relay.faults = in_turn(recording)
    return recording.body
