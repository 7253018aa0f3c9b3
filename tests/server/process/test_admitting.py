"""A leader admits the node that starts at a reserved address."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from raftkv.server.process import formation
from raftkv.storage.identity import Identity


async def test_a_node_of_another_cluster_is_told_to_keep_its_data(monkeypatch):
    found = SimpleNamespace(cluster_id="theirs", member_id=7)
    monkeypatch.setattr(formation, "probe", AsyncMock(return_value=found))
    node, reserved = Mock(), SimpleNamespace(id=2, peer_url="127.0.0.1:7401")
    why = await formation._admit(node, Identity(1, "ours"), reserved)
    assert "cluster theirs" in why
    assert "move its data directory aside" in why
    node.ask.assert_not_called()
