"""`POST /v1/semaphores/{name}` on a real node."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.embedded import embedded_node
from tests.support.waiting import until_sync

JOBS = "/v1/semaphores/jobs"


@pytest.fixture
def node():
    with embedded_node() as running:
        yield running


def ask(node, target=JOBS, headers=None, **fields):
    status, body = node.call("POST", target, {"limit": 1, "ttl": "10m"} | fields, headers)
    return status, json.loads(body)


def held(node):
    return {lock["name"]: lock for lock in node.json("GET", "/v1/locks")["locks"]}


def release(node, permit):
    node.json("DELETE", f"/v1/locks/{permit['name']}?token={permit['token']}")


def test_a_permit_is_a_lock(node):
    status, permit = ask(node, owner="a")
    assert (status, permit["name"], permit["ttl"]) == (200, "jobs/semaphore/0", "600s")
    assert ask(node, owner="a")[1]["token"] == permit["token"]
    status, problem = ask(node)
    assert (status, problem["code"]) == (409, "lock_held")
    assert problem["detail"] == "no permit of the semaphore is available (limit 1)"
    node.json("POST", f"/v1/locks/{permit['name']}/keepalive?token={permit['token']}")
    release(node, permit)
    assert ask(node)[0] == 200


@pytest.mark.parametrize("confirms", [False, True])
def test_a_wait_ends_with_the_whole_ttl_or_with_no_permit(node, confirms):
    _, permit = ask(node)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(ask, node, wait="60s", owner="b", confirm=confirms)
        until_sync(lambda: "jobs/semaphore/queue" in held(node))
        release(node, permit)
        status, body = waiting.result()
    if confirms:
        assert (status, list(body), list(held(node))) == (
            202,
            ["revision"],
            ["jobs/semaphore/queue"],
        )
        status, body = ask(node, wait="60s", owner="b", confirm=True)
    lock = held(node)[body["name"]]
    assert (status, lock["owner"], lock["ttl"], lock["token"]) == (200, "b", "600s", body["token"])


def test_other_locks_under_the_prefix_are_no_permits(node):
    for name in ("00", "0/semaphore/0", "1000", "0x"):
        node.json("POST", f"/v1/locks/jobs/semaphore/{name}", {"ttl": "10m", "owner": "a"})
    assert ask(node, owner="a")[1]["name"] == "jobs/semaphore/0"


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({"limit": 0}, "limit"),
        ({"limit": 1001}, "limit"),
        ({"limit": "3"}, "limit"),
        ({"ttl": "soon"}, "ttl"),
        ({"limits": 3}, "limits"),
        ({"confirm": True}, "confirm requires an owner"),
        ({"headers": {"Idempotency-Key": "k"}}, "does not accept Idempotency-Key"),
        ({"target": "/v1/semaphores/" + "x" * 8180}, "at most 8176 bytes"),
    ],
)
def test_a_bad_request_changes_nothing(node, arguments, says):
    status, problem = ask(node, **arguments)
    assert (status, says in problem["detail"], held(node)) == (400, True, {})
