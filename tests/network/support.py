"""The marks of the network tests, and what they ask the members."""

import os
import shutil
import sys

import pytest

CAN_RUN = (
    sys.platform == "linux" and os.geteuid() == 0 and shutil.which("ip") and shutil.which("tc")
)
pytestmark = [
    pytest.mark.own_target,
    pytest.mark.process,
    pytest.mark.timeout(240),
    pytest.mark.skipif(not CAN_RUN, reason="needs Linux, root and iproute2"),
]


def leader_of(members):
    return next((m for m in members if m.get_json("/v1/status").get("role") == "leader"), None)


def is_ready(member):
    return member.get("/readyz")[0] == 200
