"""What the tests of several commands ask a real node."""

import signal

from tests.client.fault_relay import Fault, in_turn


def keys_of(node):
    return [item["key"] for item in node.json("GET", "/v1/kv")["items"]]


def writes_to(node):
    return [request for request in node.relay.requests if request.method != "GET"]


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
