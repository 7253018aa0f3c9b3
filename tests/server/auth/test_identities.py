"""Callers are told apart, learn nothing without credentials, and cannot exhaust the node."""

import asyncio
import hashlib
import re
import threading
from types import SimpleNamespace

import pytest

from raftkv.server.api import new_cluster
from raftkv.server.auth.access import AccessRole, Grant
from raftkv.server.auth.access_file import AccessRules
from raftkv.server.auth.tokens import Tokens
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.etcd import users
from raftkv.server.http.routes import ROUTES
from raftkv.server.net.sockets import common_name
from tests.server.etcd.client import etcd
from tests.server.etcd.support import add_user, auth, enable, log_in
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.server.http.harness import serving
from tests.support.timing import time_limit
from tests.support.waiting import until

REVISION = 987_654


def tokens_for(**prefixes):
    """Return tokens that are named like the arguments, and may write below their values."""
    by_digest = {
        hashlib.sha256(token.encode()).digest(): (Grant(AccessRole.WRITE, prefix),)
        for token, prefix in prefixes.items()
    }
    tokens = Tokens(None)
    tokens.set_rules(AccessRules(needs_token=True, by_digest=by_digest))
    return tokens


async def increment(served, token, key="a/n", once="order-17"):
    """Increment with an Idempotency-Key, and return "applied", "replayed" or the error."""
    headers = {"Idempotency-Key": once} | ({"Authorization": token} if token else {})
    answer = await served.ask("POST", f"/v1/kv/{key}?op=increment", headers=headers)
    if answer.status >= 300:
        return answer.code()
    return "replayed" if "Idempotency-Replayed" in answer.headers else "applied"


@pytest.mark.parametrize("names", [["ann"], ["root", "ann"], ["Users", "ann"]])
def test_the_last_common_name_identifies_the_client(names):
    subject = [(("commonName", name),) for name in names] + [(("emailAddress", "a@b"),)]
    transport = SimpleNamespace(get_extra_info={"peercert": {"subject": subject}}.get)
    assert common_name(transport) == "ann"


# ---- idempotency keys -----------------------------------------------------------------------


async def test_each_user_has_its_own_idempotency_keys():
    async with etcd(FakeDriver(store=store_at(0))) as client:
        served = client.served
        await add_user(client, "ann", "old", "root")
        root, ann = await enable(client), await log_in(client, "ann", "old")
        assert await increment(served, root) == "applied"
        assert await increment(served, ann) == "applied"
        change = rpc.AuthUserChangePasswordRequest(name="ann", password="new")
        await auth(client, "UserChangePassword", change, token=root)
        for token in (root, await log_in(client, "ann", "new")):
            assert await increment(served, token) == "replayed"
            assert await increment(served, token, "a/other") == "idempotency_mismatch"
        assert client.driver.items[b"a/n"].value == b"2"


async def test_a_retry_applies_once_across_a_new_file_token_or_new_grants():
    driver = FakeDriver()
    async with serving(driver, tokens=tokens_for(old=b"a/", new=b"a/", other=b"")) as served:
        assert await increment(served, "old") == "applied"
        assert await increment(served, "new") == "replayed"
        assert await increment(served, "other") == "applied"
        assert await increment(served, "new", "a/other") == "applied"
    driver = FakeDriver()
    for prefix, expected in ((b"a/", "applied"), (b"a", "replayed")):
        async with serving(driver, tokens=tokens_for(same=prefix)) as served:
            assert await increment(served, "same") == expected


async def test_a_retry_applies_once_through_a_node_that_does_not_name_the_caller():
    """A node sends such a command until it learns of the tokens."""
    driver = FakeDriver()
    async with serving(driver, tokens=tokens_for(ann=b"a/")) as ahead, serving(driver) as behind:
        assert await increment(ahead, "ann") == "applied"
        assert await increment(behind, None) == "replayed"
        assert await increment(behind, None, "a/m", "order-18") == "applied"
        assert await increment(ahead, "ann", "a/m", "order-18") == "replayed"


async def test_two_callers_with_one_idempotency_key_do_not_share_a_lock():
    async with serving(FakeDriver(), tokens=tokens_for(ann=b"a/", bob=b"")) as served:
        statuses = []
        for token in ("ann", "bob", "ann"):
            headers = {"Authorization": token, "Idempotency-Key": "1"}
            answer = await served.ask("POST", "/v1/locks/a/l", body=b'{"ttl":9}', headers=headers)
            statuses.append(answer.status)
        assert statuses == [200, 409, 200]


# ---- disclosure -----------------------------------------------------------------------------


async def test_no_response_without_credentials_describes_the_cluster():
    driver = FakeDriver(store=store_at(REVISION))
    driver.change(revision=REVISION)
    members = [member.client_url for member in driver.cluster().members]
    secrets = [str(REVISION), driver.status().cluster_id, *members]
    targets = [(route.method, route.path.partition("{")[0]) for route in ROUTES]
    targets += [("GET", "/missing"), ("PATCH", "/v1/kv/a"), ("GET", "/livez?wrong=1")]
    targets += [("POST", "/v3/auth/status"), ("POST", "/v3/maintenance/status")]
    async with etcd(driver) as client:
        await enable(client)
        for method, target in targets:
            for headers in (
                {},
                {"Authorization": "wrong"},
                {"X-RaftKV-Cluster": "guess"},
                {"Origin": members[0]},
                {"Accept": "text/event-stream"},
            ):
                answer = await client.served.ask(method, target, headers=headers)
                text = f"{dict(answer.headers)} {answer.body if answer.status != 200 else ''}"
                text += answer.body.decode() if target.startswith("/v3/") else ""
                text = re.sub("pages of .* may not", "", text)  # repeats the request's Origin
                assert not [each for each in secrets if each in text], (method, target, headers)


async def test_a_lease_cursor_never_shows_the_lock_token_of_another_caller():
    async with serving(tokens=tokens_for(ann=b"a/", bob=b"b/")) as served:
        own = []
        for number, token in enumerate(["bob", "bob", "bob", "ann", "ann", "bob", "ann", "bob"]):
            target, headers = f"/v1/locks/{token[0]}/{number}", {"Authorization": token}
            answer = await served.ask("POST", target, body=b'{"ttl":60}', headers=headers)
            own += [answer.json()["lease"]] if token == "ann" else []
        for limit in (1, 2, 3):
            listed, cursor = [], "0" * 16
            while cursor is not None:
                target = f"/v1/leases?limit={limit}" + (f"&cursor={cursor}" if listed else "")
                page = (await served.ask("GET", target, headers={"Authorization": "ann"})).json()
                listed += [lease["id"] for lease in page["leases"]]
                cursor = page["next_cursor"]
                assert cursor in (None, *own)
            assert listed == own


# ---- abandoned requests ---------------------------------------------------------------------


async def test_abandoned_logins_keep_their_place_until_their_hash_ends(monkeypatch):
    started, may_end = [], threading.Event()

    def hash_slowly(_user, password):
        started.append(password)
        may_end.wait(time_limit(30))

    async with etcd(FakeDriver(store=store_at(0))) as client:
        await enable(client)
        monkeypatch.setattr(users, "check_password", hash_slowly)
        body = b'{"name":"root","password":"wrong"}'
        head = b"POST /v3/auth/authenticate HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n"
        try:
            for number in range(1, 7):
                requests = client.driver.last_id
                async with client.served.connect() as raw:
                    raw.send(head % len(body) + b"\r\n" + body)
                    await until(lambda: client.driver.last_id > requests)  # noqa: B023
                    await until(lambda: len(started) >= min(number, 2))  # noqa: B023
            await client.served.ask("GET", "/livez")
            assert len(started) == 2
        finally:
            may_end.set()


async def test_a_recovery_whose_client_disconnects_still_stops_the_node(monkeypatch, tmp_path):
    started, may_end, stops = threading.Event(), threading.Event(), []
    monkeypatch.setattr(
        new_cluster.in_place, "schedule", lambda *_: (started.set(), may_end.wait(time_limit(30)))
    )
    driver = FakeDriver()
    driver.change(leader=None, seconds_since_leader=60.0)
    node = new_cluster.NewCluster(tmp_path, driver, lambda: stops.append(True))
    request = asyncio.create_task(node.force_new_cluster("new"))
    await until(started.is_set)
    request.cancel()
    may_end.set()
    await asyncio.wait([request])
    assert stops == [True]
