"""Calls without I/O, and a store with large values, for the tests of outages."""

import os
from random import Random

from raftkv.client.protocol.endpoints import Endpoints
from raftkv.client.protocol.origin import parse_endpoint
from raftkv.client.protocol.retries import Call
from raftkv.client.protocol.slots import Slots


def endpoints(count=1):
    return Endpoints(tuple(parse_endpoint(f"n{n}:1") for n in range(count)), Random(0))


def start(request, known, now=0.0, timeout_seconds=60):
    call = Call(request, known, Slots(os.urandom), timeout_seconds, since=now, now=now)
    return call, call.start_attempt(now)


def fill(node):
    for number in range(24):
        node.put(f"k{number}", os.urandom(1 << 19))
