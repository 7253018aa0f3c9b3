"""etcd's Go client keeps its watches, leases, lock and election while everything else changes.

`go_client/main.go` is the client, and checks its own results.
"""

import asyncio
import base64
import signal
import ssl
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

from raftkv.server.tls.certificates import fingerprint, parse_certificates
from tests.compatibility.programs import require
from tests.process.security.credentials import make_authority
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.own_target, pytest.mark.timeout(900)]

PASSWORD = "secret"
SECONDS_MAX = 120


def b64(text):
    return base64.b64encode(text.encode()).decode()


def replace_file(path, content):
    temporary = path.with_suffix(".new")
    temporary.write_bytes(content)
    temporary.replace(path)


class Administrator:
    """Changes the cluster, and has the client check itself after each step."""

    def __init__(self, cluster, flags, session):
        self.cluster, self.flags, self.session = cluster, flags, session
        self.members = list(cluster.nodes)
        self.client = None
        self.headers = {}

    async def call(self, path, node=None, **body):
        """Call etcd's gateway, and retry while the cluster is busy with an earlier change."""

        async def attempt():
            url = f"{(node or self.members[0]).url}/v3/{path}"
            async with self.session.post(url, json=body, headers=self.headers) as response:
                result = await response.json()
            assert response.ok or response.status == 503, result
            return result if response.ok else None

        return await until(attempt, SECONDS_MAX, what=path)

    async def check(self, step):
        """Require that the client has survived ``step``, and compact all history so far."""
        print(step)  # noqa: T201
        self.client.stdin.write(b"check\n")
        async with asyncio.timeout(SECONDS_MAX):
            assert await self.client.stdout.readline() == b"ok\n", f"the client failed: {step}"
        revision = (await self.call("kv/range", key=b64("any")))["header"]["revision"]
        await self.call("kv/compaction", revision=revision)

    async def member_id(self, node):
        return (await self.call("maintenance/status", node))["header"]["member_id"]

    async def stop(self, node):
        node.send_signal(signal.SIGTERM)
        assert await node.wait_exit(SECONDS_MAX) == 0

    async def start(self, node):
        node.start()
        await self.cluster.wait_ready([node])

    async def wait_for_votes(self):
        async def all_vote():
            members = (await self.call("cluster/member/list", linearizable=True))["members"]
            urls = {
                url for m in members if not m.get("isLearner") for url in m.get("clientURLs", ())
            }
            return urls == {node.url for node in self.members}

        await until(all_vote, SECONDS_MAX, what="all members vote, at their addresses")

    # ---- the changes ------------------------------------------------------------------------

    async def add_users(self):
        for name in ("root", "app"):
            await self.call("auth/user/add", name=name, password=PASSWORD)
            await self.call("auth/role/add", name=name)
            await self.call("auth/user/grant", user=name, role=name)
        keys = {"permType": "READWRITE", "key": b64("app/"), "range_end": b64("app0")}
        await self.call("auth/role/grant", name="app", perm=keys)

    async def enable_users(self):
        await self.call("auth/enable")
        login = await self.call("auth/authenticate", name="root", password=PASSWORD)
        self.headers = {"Authorization": f"Bearer {login['token']}"}
        await self.check("users are enabled")

    async def change_users(self):
        await self.call("auth/user/changepw", name="app", password=PASSWORD)
        await self.check("the password is set again")
        await self.call("auth/role/grant", name="app", perm={"permType": "READ", "key": b64("x")})
        await self.call("auth/role/revoke", role="app", key=b64("x"))
        await self.call("auth/user/add", name="guest", password=PASSWORD)
        await self.call("auth/user/delete", name="guest")
        await self.check("another permission is revoked, and another user is deleted")

    async def restart_all(self):
        for node in self.members:
            await self.stop(node)
            await self.start(node)
            await self.check(f"{node.name} is restarted")

    async def replace_oldest(self, new):
        """Add ``new``, and remove a member, which keeps running."""
        await self.call("cluster/member/add", peerURLs=[f"https://127.0.0.1:{new.peer_port}"])
        self.members.append(new)
        await self.wait_for_votes()
        await self.check(f"{new.name} is added")
        old = self.members.pop(0)
        await self.call("cluster/member/remove", ID=await self.member_id(old))
        await self.check(f"{old.name} is removed")

    async def move(self, node):
        """Give a member a new client address and a new peer address."""
        ports = free_port(), free_port()
        moved = self.cluster.new_node(node.name, ports, self.flags)
        member_id = await self.member_id(node)
        await self.stop(node)
        self.members.remove(node)
        peer_urls = [f"https://127.0.0.1:{moved.peer_port}"]
        await self.call("cluster/member/update", ID=member_id, peerURLs=peer_urls)
        self.members.append(moved)
        self.cluster.nodes.append(moved)
        await self.start(moved)
        await self.wait_for_votes()
        await self.check(f"{node.name} is moved")

    async def rotate_ca(self, current, new):
        """Trust both CAs, issue certificates from the new one, and drop the old one."""
        old_ca, new_ca = ((each / "ca.crt").read_bytes() for each in (current, new))

        async def wait_for_nodes(step, condition):
            async def poll():
                for node in self.members:
                    url = f"{node.url}/v1/status"
                    async with self.session.get(url, headers=self.headers) as response:
                        if not condition((await response.json())["tls"]):
                            return None
                return True

            await until(poll, SECONDS_MAX, what=step)
            await self.check(step)

        replace_file(current / "ca.crt", old_ca + new_ca)
        await wait_for_nodes("both CAs are trusted", lambda tls: len(tls["authorities"]) == 2)
        replace_file(current / "ca.key", (new / "ca.key").read_bytes())
        issuer = fingerprint(parse_certificates(new_ca, "the new CA")[0])
        await wait_for_nodes("the new CA issues", lambda tls: tls["issued_by"] == issuer)
        replace_file(current / "ca.crt", new_ca)
        await wait_for_nodes("the old CA is dropped", lambda tls: len(tls["authorities"]) == 1)


@asynccontextmanager
async def running(*command):
    process = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@pytest.fixture
def go_client(tmp_path):
    program, source = tmp_path / "go_client", Path(__file__).with_name("go_client")
    build = [require("go"), "build", "-buildvcs=false", "-o", program]
    subprocess.run(build, cwd=source, check=True, timeout=600)
    return program


async def test_go_client_survives_every_change(tmp_path, go_client):
    ca, next_ca = (make_authority(tmp_path / name) for name in ("ca", "next-ca"))
    trusted = tmp_path / "trusted.crt"
    trusted.write_bytes((ca / "ca.crt").read_bytes() + (next_ca / "ca.crt").read_bytes())
    context = ssl.create_default_context(cafile=trusted)
    flags = ("--ca-dir", str(ca), "--drain-seconds", "0.5", "--election-ms", "1500")
    async with (
        Cluster(tmp_path, extra=flags, tls=context) as cluster,
        aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=context, force_close=True)
        ) as http,
    ):
        admin = Administrator(cluster, flags, http)
        await admin.add_users()
        # These wait to be added, while the client already has their addresses.
        spares = [cluster.new_node(f"n{n}", (free_port(), free_port()), flags) for n in (4, 5, 6)]
        cluster.nodes += spares
        for spare in spares:
            spare.start()
        async with running(go_client, trusted, "app", PASSWORD, *cluster.urls) as admin.client:
            await admin.check("the client has started")
            await admin.enable_users()
            await admin.change_users()
            await admin.restart_all()
            await admin.move(admin.members[0])
            await admin.rotate_ca(ca, next_ca)
            for spare in spares:  # afterward, none of the first members is left
                await admin.replace_oldest(spare)
            await admin.change_users()
            await admin.restart_all()
            async with asyncio.timeout(SECONDS_MAX):
                output, _ = await admin.client.communicate(b"check\n")
            print(output.decode())  # noqa: T201
            assert (admin.client.returncode, b"finished" in output) == (0, True)
