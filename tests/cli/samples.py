"""Responses of a cluster, for the tests of `raftkv top`."""

from typing import Any

from yarl import URL

from raftkv.cli.cluster.view import Sample

NAMES = ("n1", "n2", "n3")


def report(role: str = "follower", *, last: int = 90, age: float = 0.1, term: int = 4) -> Any:
    return {
        "role": role,
        "term": term,
        "last_log_index": last,
        "durable_index": last,
        "commit_index": last - 1,
        "applied_index": last - 2,
        "revision": 7,
        "match_index": last,
        "age_seconds": age,
    }


def cluster(**changes: Any) -> dict[str, Any]:
    """Return a cluster led by n1. ``changes`` override fields or members' reports."""
    reports = {"n1": report("leader", last=100), "n2": report(last=98), "n3": report(last=60)}
    reports |= {name: changes.pop(name) for name in NAMES if name in changes}
    return {
        "leader": "id-n1",
        "leader_name": "n1",
        "term": 4,
        "config_index": 1,
        "voters": [f"id-{name}" for name in NAMES],
        "voters_outgoing": [],
        "learners": [],
        "joint": False,
        "role_changes": [
            {"number": 3, "role": "follower", "term": 4, "leader_name": "n1", "seconds_ago": 5.0}
        ],
        "members": [
            {
                "id": f"id-{name}",
                "name": name,
                "client_url": f"http://127.0.0.1:{number}",
                "role": "follower",
                "voter": True,
                "match_index": None,
                "healthy": None,
                "diverged": False,
                "report": reports[name],
                "unanswered_seconds": (reports[name] or {}).get("age_seconds", 9.0) - 0.1,
            }
            for number, name in enumerate(NAMES, 7400)
        ],
    } | changes


def sample(name: str = "n2", **changes: Any) -> Sample:
    status = {
        "name": name,
        "revision": 1234,
        "keys": 5,
        "db_bytes": 1 << 20,
        "pending_requests": 0,
        "version": "2.0.0",
    }
    return Sample(cluster(**changes), status, URL("http://127.0.0.1:7401"))
