"""The cache of clusters, when events and responses arrive late."""

from itertools import combinations

import pytest

from raftkv_operator.kube.clusters import ClusterKey, Clusters
from raftkv_operator.model.objects import JsonObject

KEY = ClusterKey("default", "demo")


def cluster(uid: str, generation: int = 1) -> JsonObject:
    return {"metadata": {**KEY._asdict(), "uid": uid, "generation": generation}}


@pytest.mark.parametrize("places", list(combinations(range(4), 2)))
@pytest.mark.parametrize("first", ["ADDED", None])
def test_successor_survives_any_order_of_events(first: str | None, places: tuple[int, ...]) -> None:
    gone: list[ClusterKey] = []
    clusters = Clusters(on_gone=gone.append)
    assert clusters.follow(first, cluster("old"))
    old = [("MODIFIED", cluster("old", 2)), ("DELETED", cluster("old", 2))]
    new = [(first, cluster("new")), ("MODIFIED", cluster("new", 2))]
    for place in range(4):
        clusters.follow(*(old if place in places else new).pop(0))
    assert clusters.get(KEY) == cluster("new", 2)
    assert gone == [KEY]
    assert not clusters.follow("DELETED", cluster("new", 2))
    assert (clusters.get(KEY), gone) == (None, [KEY, KEY])


def test_watch_catches_up_with_a_direct_read() -> None:
    gone: list[ClusterKey] = []
    clusters = Clusters(on_gone=gone.append)
    clusters.follow("ADDED", cluster("first", 5))
    assert clusters.put(cluster("third"))
    assert (clusters.get(KEY), gone) == (cluster("third"), [KEY])
    for change, uid in [
        ("DELETED", "first"),
        ("ADDED", "second"),
        ("DELETED", "second"),
        ("ADDED", "third"),
    ]:
        clusters.follow(change, cluster(uid))
    assert clusters.get(KEY) == cluster("third")


def test_slow_response_does_not_bring_back_an_earlier_spec() -> None:
    clusters = Clusters()
    clusters.follow("ADDED", cluster("a", 2))
    assert clusters.put(cluster("a", 1))
    assert clusters.get(KEY) == cluster("a", 2)


def test_spec_from_a_restored_api_server_is_accepted() -> None:
    clusters = Clusters()
    clusters.follow("ADDED", cluster("a", 2))
    assert clusters.follow(None, cluster("a", 1))
    assert clusters.get(KEY) == cluster("a", 1)
