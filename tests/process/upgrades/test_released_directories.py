"""All members of a release stop, and this version starts on their data directories."""

import signal
from base64 import b64encode

import pytest

from tests.process.upgrades.released import ask, assert_same_state, bearer, released_cluster
from tests.releases import FIRST, each_release
from tests.support.cluster import COMMAND

pytestmark = [pytest.mark.long, pytest.mark.process]

ITEM = ("key", "value", "create_revision", "mod_revision", "version", "lease")


def encoded(text):
    return b64encode(text.encode()).decode()


class User:
    """Speaks plain HTTP and etcd's JSON gateway, which every release understands alike."""

    def __init__(self, node, *, has_etcd):
        self.node, self.has_etcd, self.token = node, has_etcd, ""
        self.revisions = []  # at which the key `history` has changed

    async def ask(self, method, target, headers=None, **more):
        headers = {**bearer(self.token), **(headers or {})}
        return await ask(self.node, method, target, headers=headers, **more)

    async def do(self, method, target, **more):
        status, response = await self.ask(method, target, **more)
        assert status in (200, 201), response
        return response

    async def etcd(self, method, /, **fields):
        response = await self.do("POST", f"/v3/{method}", json=fields)
        return {name: value for name, value in response.items() if name != "header"}

    async def log_in(self, name):
        if self.has_etcd:
            self.token = ""
            self.token = (await self.etcd("auth/authenticate", name=name, password="pw"))["token"]

    async def store(self, part):
        """Store one of each kind of record under the prefix ``part``."""
        await self.do("PUT", f"/v1/kv/{part}/gone", data=b"for a while")
        await self.do("DELETE", f"/v1/kv/{part}/gone")
        await self.do("POST", "/v1/kv/appended?op=append", data=part.encode())
        written = await self.do("PUT", "/v1/kv/history", data=part.encode())
        self.revisions.append(written["revision"])
        lease = await self.do("POST", "/v1/leases", json={"ttl": "1h"})
        await self.do("PUT", f"/v1/kv/{part}/leased?lease={lease['id']}", data=b"for an hour")
        await self.do("POST", f"/v1/locks/{part}/job", json={"ttl": "1h", "owner": part})
        if not self.has_etcd:
            return
        key, lease = encoded(f"{part}/etcd"), await self.etcd("lease/grant", TTL=3600)
        done = await self.etcd(
            "kv/txn",
            compare=[{"key": key, "target": "VERSION", "version": 0}],
            success=[{"request_put": {"key": key, "value": key, "lease": lease["ID"]}}],
        )
        assert done["succeeded"]
        prefix = {"key": encoded(f"{part}/"), "range_end": encoded(f"{part}0")}
        await self.add_user(part)
        await self.etcd("auth/role/grant", name=part, perm={"permType": "READWRITE", **prefix})

    async def add_user(self, name):
        await self.etcd("auth/role/add", name=name)
        await self.etcd("auth/user/add", name=name, password="pw")
        await self.etcd("auth/user/grant", user=name, role=name)

    async def read_all(self):
        await self.log_in("root")
        # Only the first of these requests takes effect. The others replay its response.
        once = {"Idempotency-Key": "kept"}
        counted = await self.do("POST", "/v1/kv/counter?op=increment&by=5", headers=once)
        page = await self.do("GET", "/v1/kv?limit=100")
        found = {"revision": page["revision"], "counted": counted["value"]}
        for item in page["items"]:
            found[item["key"]] = [item.get(name) for name in ITEM]
            if item["key"].endswith("/leased"):
                lease = await self.do("GET", f"/v1/leases/{item['lease']}")
                found["lease", item["key"]] = lease["id"], lease["keys"]
        for revision in self.revisions:
            found[revision] = await self.do("GET", f"/v1/kv/history?revision={revision}")
        for part in ("early", "late"):
            lock = await self.do("GET", f"/v1/locks/{part}/job")
            found["lock", part] = lock["owner"], lock["token"]
        if self.has_etcd:
            found["etcd"] = await self.etcd("kv/range", key="AA==", range_end="AA==")
            found["users"] = await self.etcd("auth/user/list")
            found["role"] = await self.etcd("auth/role/get", role="late")
            await self.log_in("early")
            for part, status in (("early", 200), ("late", 403)):
                assert (await self.ask("GET", f"/v1/kv/{part}/etcd"))[0] == status
            await self.log_in("root")
        return found


@each_release
async def test_everything_is_there_and_the_replicas_agree(tmp_path, release):
    async with released_cluster(release, tmp_path) as cluster:
        first, second, third = cluster.nodes
        user = User(first, has_etcd=release is not FIRST)
        await user.store("early")
        # Two members will start from a snapshot and the rest of the log, one from the log alone.
        for node in (first, second):
            await User(node, has_etcd=False).do("POST", "/v1/maintenance/snapshot")
        await user.store("late")
        if user.has_etcd:
            await user.add_user("root")
            await user.etcd("auth/enable")
        stored = await user.read_all()
        assert [stored[revision] for revision in user.revisions] == ["early", "late"]
        assert {"early/leased", "late/leased"} < stored.keys()

        second.kill()
        for node in (first, third):
            node.send_signal(signal.SIGINT)
            assert await node.wait_exit(60) == 0
        for flags in ((), ("--rebuild",)):
            for node in cluster.nodes:
                node.kill()
                node.command, node.arguments = COMMAND, [*node.arguments, *flags]
            for node in cluster.nodes:
                node.start()
            await cluster.wait_ready()
            for user.node in cluster.nodes:
                assert await user.read_all() == stored
            await assert_same_state(cluster, user.token)

        await user.do("PUT", "/v1/kv/new", data=b"v")
        await assert_same_state(cluster, user.token)
