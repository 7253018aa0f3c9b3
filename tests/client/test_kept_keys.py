"""What elections and registrations do with their keys."""

import asyncio

import pytest

from raftkv.client import NO_LEASE, ConditionFailedError, RequestFailedError, SyncClient
from tests.support.http_relay import refusal
from tests.support.waiting import until, until_sync


async def lead_once(term):
    return term.token


def has_logged(caplog, text):
    async def check():
        return text in caplog.text

    return until(check, 60)


# ---- elections ------------------------------------------------------------------------------


async def test_an_election_refuses_a_stored_key(node, client):
    revision = node.put("billing", b"4711")
    with pytest.raises(ConditionFailedError, match=r"election 'billing'.*choose another name"):
        await client.election("billing").run(lead_once)
    item = await client.get("billing")
    assert (item.value, item.mod_revision, await client.list_locks()) == (b"4711", revision, [])


async def test_a_campaign_logs_the_stored_key_and_leads_once_it_is_deleted(node, client, caplog):
    async def lead(_term):
        has_led.set()

    has_led = asyncio.Event()
    node.put("billing", b"4711")
    async with client.election("billing").campaign(lead):
        await has_logged(caplog, "choose another name")
        assert (has_led.is_set(), node.get("billing")) == (False, b"4711")
        await client.delete("billing")
        await asyncio.wait_for(has_led.wait(), 60)


async def test_a_key_that_is_stored_during_a_term_outlasts_it(node, client, caplog):
    async def lead(term):
        await client.put("billing", "4711", fence=term.fence)
        await has_logged(caplog, "Store data under another name")
        node.relay.requests.clear()
        await until(has_tried_again, 60)
        return term.is_over

    async def has_tried_again():
        return sum(each.method == "PUT" for each in node.relay.requests) >= 2

    assert await client.election("billing").run(lead) is False
    item = await client.get("billing")
    assert (item.value, item.lease) == (b"4711", NO_LEASE)


def test_an_election_starts_after_a_restore_of_its_term(node, tmp_path):
    def back_up(_term):
        with client.backup() as backup:
            file.write_bytes(b"".join(backup))

    file = tmp_path / "backup"
    with SyncClient(node.url, timeout_seconds=60, prefer_leader=False) as client:
        client.election("billing").run(back_up, value="old", ttl_seconds=600)
    node.restart_empty(restoring=file)
    with SyncClient(node.url, timeout_seconds=60, prefer_leader=False) as client:
        client.release_lock("billing", client.get_lock("billing").token)  # as its TTL would
        election = client.election("billing")
        assert node.get("billing") == b"old"
        assert election.run(lambda _: election.leader().text, value="new") == "new"


# ---- registrations --------------------------------------------------------------------------


async def test_an_update_is_one_write_under_the_same_lease(node, client, caplog):
    async with client.watch(key="web") as watch:
        async with client.register("web", "starting", ttl_seconds=600) as registration:
            for value in ("ready", "draining"):
                await registration.update(value)
                assert (node.get("web"), registration.is_registered) == (value.encode(), True)
        *items, deleted = [(await watch.get(60)).item for _ in range(4)]
    assert [item.text for item in items] == ["starting", "ready", "draining"]
    assert (len({item.lease for item in items}), deleted, caplog.records) == (1, None, [])


def test_the_updated_value_returns_after_a_put_a_delete_and_a_revocation(node, caplog):
    with (
        SyncClient(node.url, timeout_seconds=60, prefer_leader=False) as client,
        client.register("web", "starting", ttl_seconds=600) as registration,
    ):
        registration.update("ready")
        for disturb in (
            lambda: node.put("web", b"other"),
            lambda: node.json("DELETE", "/v1/kv/web"),
            lambda: node.json("DELETE", f"/v1/leases/{client.get('web').lease}"),
        ):
            disturb()
            until_sync(lambda: node.get("web") == b"ready")
    assert caplog.text.count("change its value with update()") == 1


def test_an_update_during_an_outage_is_written_afterward(node):
    with (
        SyncClient(node.url, timeout_seconds=0.5, prefer_leader=False) as client,
        client.register("web", "starting", ttl_seconds=600) as registration,
    ):
        until_sync(lambda: registration.is_registered)
        faults, node.relay.faults = node.relay.faults, lambda _: refusal(503, "no_leader")
        registration.update("ready")
        assert (node.get("web"), registration.is_registered) == (b"starting", False)
        node.relay.faults = faults
        until_sync(lambda: node.get("web") == b"ready" and registration.is_registered)


async def test_a_refused_update_keeps_the_previous_value(node, client):
    async def is_back():
        return node.get("web") == b"starting" and registration.is_registered

    async with client.register("web", "starting", ttl_seconds=600) as registration:
        with pytest.raises(RequestFailedError, match="max-value-bytes"):
            await registration.update(bytes((1 << 20) + 1))
        await client.delete("web")
        await until(is_back, 60)
    with pytest.raises(RuntimeError, match="is not open"):
        await registration.update("late")


async def test_concurrent_updates_end_with_the_last(node, client):
    async with client.register("web", ttl_seconds=600) as registration:
        await asyncio.gather(*(registration.update(str(number)) for number in range(20)))
        assert node.get("web") == b"19"
