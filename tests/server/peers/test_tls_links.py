"""TLS between nodes: which certificates are accepted, and how they are rotated."""

import asyncio
import shutil
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftkv.node.events import PeerDown, PeerUp
from raftkv.node.messages import Channel, PeerFrame
from raftkv.raft.messages import Append, Entry, EntryType, Member
from raftkv.server.net import listening
from raftkv.server.peers.connection import RejectReason, probe
from raftkv.server.tls.contexts import PeerTls, TlsFiles
from tests.server.peers.support import Host, connect, heartbeat
from tests.support.certificates import Authority, Issued
from tests.support.timing import time_limit
from tests.support.waiting import until

BOTH_LOOPS = True


class Peers:
    """A CA and the nodes that hold its certificates."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authority = Authority(directory / "ca", "peers")
        self.hosts: list[Host] = []

    async def start(
        self, member_id: int, issued: Issued | None = None, authority: Authority | None = None
    ) -> Host:
        """Start a node that presents ``issued`` or a valid default, and trusts ``authority``."""
        host = Host(member_id)
        files = self.files(member_id)
        self.put(member_id, issued or self.authority.issue(f"n{member_id}"), authority)
        tls = PeerTls(files, host.transport.handshake_failed)
        tls.load()
        host.transport.tls = tls
        self.hosts.append(host)
        await host.listen()
        return host

    def files(self, member_id: int) -> TlsFiles:
        start = str(self.directory / f"n{member_id}")
        return TlsFiles(Path(start + ".pem"), Path(start + ".key"), Path(start + "-ca.pem"))

    def put(self, member_id: int, issued: Issued, *authorities: Authority | None) -> None:
        files = self.files(member_id)
        assert files.ca is not None
        shutil.copy(issued.cert, files.cert)
        shutil.copy(issued.key, files.key)
        trusted = [each for each in authorities if each is not None] or [self.authority]
        files.ca.write_text("".join(each.cert.read_text() for each in trusted))


@pytest.fixture
async def peers(tmp_path: Path) -> AsyncIterator[Peers]:
    made = Peers(tmp_path)
    yield made
    for host in made.hosts:
        await host.transport.close()


def reload(host: Host) -> None:
    assert host.transport.tls is not None
    host.transport.tls.load()


@asynccontextmanager
async def trying(left: Host, right: Host) -> AsyncIterator[None]:
    """Let ``left`` keep trying, and failing, to connect to ``right``."""
    left.transport.set_peers("c1", [right.member()])
    yield
    assert left.node.links() == []
    assert right.node.frames() == []


@pytest.mark.long
async def test_frames_pass_between_peers_of_one_ca(peers: Peers) -> None:
    left, right = await peers.start(1), await peers.start(2)
    await connect(left, right)
    await connect(right, left)
    for number in range(3):
        left.transport.send(Channel.CONTROL, heartbeat(number))
    await until(lambda: right.node.frames() == [heartbeat(n) for n in range(3)], what="frames")
    right.transport.send(Channel.BULK, heartbeat(9, sender=2, receiver=1))
    await until(lambda: left.node.frames() == [heartbeat(9, sender=2, receiver=1)], what="answer")
    assert left.refused == right.refused == []


@pytest.mark.long
async def test_large_frames_pass_and_a_full_queue_drops(peers: Peers) -> None:
    left, right = await peers.start(1), await peers.start(2)
    await connect(left, right)
    entry = Entry(1, 1, EntryType.NORMAL, bytes(range(256)) * (16 << 10))
    frame = PeerFrame("c1", 1, 2, (Append(1, 2, 1, 0, 0, 0, 0, (entry,)),))
    sent = 0
    while not left.transport.frames_dropped:  # nobody reads while this loop runs
        left.transport.send(Channel.BULK, frame)
        sent += 1
        assert sent < 100
    await until(lambda: len(right.node.frames()) == sent - 1, what="all")
    assert all(each == frame for each in right.node.frames())


@pytest.mark.long
async def test_certificate_from_another_ca_is_rejected(
    peers: Peers, caplog: pytest.LogCaptureFixture
) -> None:
    """Both the connecting and the accepting node reject it."""
    caplog.set_level("INFO")
    other = Authority(peers.directory / "other", "other")
    right = await peers.start(2)
    async with trying(await peers.start(1, peers.authority.issue("n1"), other), right):
        await until(lambda: "cannot reach n2" in caplog.text, what="told")
    assert "TLS: self-signed certificate in certificate chain" in caplog.text
    async with trying(await peers.start(3, other.issue("spy"), peers.authority), right):
        await until(lambda: RejectReason.TLS in right.refused, what="refused")


@pytest.mark.long
@pytest.mark.parametrize(
    ("usage", "days"), [("serverAuth,clientAuth", -1), ("serverAuth", 1)], ids=["expired", "usage"]
)
async def test_invalid_certificate_is_rejected(peers: Peers, usage: str, days: int) -> None:
    left = await peers.start(1, peers.authority.issue("bad", usage=usage, days=days))
    right = await peers.start(2)
    async with trying(left, right):
        await until(lambda: RejectReason.TLS in right.refused, what="refused")


def stranger(authority: Authority) -> PeerTls:
    """Return a client that trusts the nodes but has no certificate."""
    tls = PeerTls(None)
    tls.client.current = authority.client_context()
    return tls


async def test_missing_certificate_and_plain_text_are_rejected(peers: Peers) -> None:
    right = await peers.start(2)
    plain = Host(1)
    peers.hosts.append(plain)
    await plain.listen()
    async with trying(plain, right):
        await until(lambda: RejectReason.TLS in right.refused, what="refused")
    plain.transport.set_peers("c1", [])
    right.refused.clear()
    with pytest.raises(OSError, match=r"TLS|reset|disconnected"):
        await probe(str(right.address), 1, stranger(peers.authority))
    await until(lambda: RejectReason.TLS in right.refused, what="refused")
    with pytest.raises(OSError, match="disconnected during the TLS handshake"):
        await probe(str(plain.address), 1, stranger(peers.authority))


@pytest.mark.long
async def test_certificate_for_another_host_cannot_pose_as_a_member(peers: Peers) -> None:
    """With a shared CA, a client's certificate is valid but matches no member's host."""
    left = await peers.start(1, peers.authority.issue("web", names="DNS:web.example.org"))
    right = await peers.start(2)
    right.transport.set_peers("c1", [left.member()])
    async with trying(left, right):
        await until(lambda: RejectReason.WRONG_CERTIFICATE in right.refused, what="refused")


@pytest.mark.long
async def test_certificate_must_match_the_dialed_host(
    peers: Peers, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    left = await peers.start(1)
    right = await peers.start(2, peers.authority.issue("n2", names="DNS:n2.example.org"))
    async with trying(left, right):
        await until(lambda: "IP address mismatch" in caplog.text, what="told")
    assert "cannot reach n2" in caplog.text


@pytest.mark.long
async def test_a_host_name_is_checked_as_a_name(peers: Peers) -> None:
    names = "DNS:localhost"  # and no address
    left = await peers.start(1)
    right = await peers.start(2, peers.authority.issue("n2", names=names))
    left.transport.set_peers("c1", [Member(2, "n2", f"localhost:{right.address.port}", "")])
    await until(lambda: left.node.links() == [PeerUp(2)], what="up")


@pytest.mark.long
async def test_probe_works_over_tls(peers: Peers) -> None:
    left, right = await peers.start(1), await peers.start(2)
    assert left.transport.tls is not None
    reply = await probe(str(right.address), 1, left.transport.tls)
    assert reply.member_id == 2


@pytest.mark.long
async def test_links_outlive_the_replacement_of_all_certificates(peers: Peers) -> None:
    left, right = await peers.start(1), await peers.start(2)
    await connect(left, right)
    other = Authority(peers.directory / "other", "other")
    for member_id, host in ((1, left), (2, right)):
        peers.put(member_id, other.issue(f"new{member_id}"), other)
        reload(host)
    left.transport.send(Channel.CONTROL, heartbeat(1))
    await until(lambda: right.node.frames() == [heartbeat(1)], what="frame")
    assert left.node.links() == [PeerUp(2)]
    # A broken link reconnects with the current files.
    left.transport.set_peers("c1", [])
    await until(lambda: left.node.links()[-1] == PeerDown(2), what="down")
    left.node.events.clear()
    await connect(left, right)
    assert left.transport.tls is not None
    with pytest.raises(OSError, match="TLS"):
        await probe(str(right.address), 1, stranger(peers.authority))


@pytest.mark.long
async def test_ca_is_rotated_without_interruption(peers: Peers) -> None:
    """Trust both CAs, then present the new certificate, then trust only the new CA."""
    left, right = await peers.start(1), await peers.start(2)
    other = Authority(peers.directory / "other", "other")
    old = {1: peers.authority.issue("old1"), 2: peers.authority.issue("old2")}
    new = {1: other.issue("new1"), 2: other.issue("new2")}
    steps: list[tuple[dict[int, Issued], tuple[Authority, ...]]] = [
        (old, (peers.authority, other)),
        (new, (peers.authority, other)),
        (new, (other,)),
    ]
    for issued, authorities in steps:
        for member_id, host in ((1, left), (2, right)):
            peers.put(member_id, issued[member_id], *authorities)
            reload(host)
            # New links succeed whenever one node is a step ahead of the other.
            left.node.events.clear()
            await connect(left, right)
            left.transport.set_peers("c1", [])
            await until(lambda: PeerDown(2) in left.node.events, what="down")
    assert left.refused == right.refused == []


async def test_stalled_handshake_times_out(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "HANDSHAKE_SECONDS_MAX", 0.1)
    host = await peers.start(1)
    reader, writer = await asyncio.open_connection(host.address.host, host.address.port)
    async with asyncio.timeout(time_limit(5)):
        assert await reader.read() == b""
    writer.close()


@pytest.mark.long
async def test_stalled_handshake_does_not_block_others(peers: Peers) -> None:
    left, right = await peers.start(1), await peers.start(2)
    silent = [
        await asyncio.open_connection(right.address.host, right.address.port) for _ in range(20)
    ]
    await connect(left, right)
    for _, writer in silent:
        writer.transport.abort()


def test_peer_tls_requires_a_ca(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="CA"):
        PeerTls(TlsFiles(tmp_path, tmp_path, None))


def test_links_require_tls_1_2_and_verification(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    issued = authority.issue("n1")
    tls = PeerTls(TlsFiles(issued.cert, issued.key, authority.cert))
    tls.load()
    for context in (tls.server.current, tls.client.current):
        assert context.minimum_version is ssl.TLSVersion.TLSv1_2
        assert context.verify_mode is ssl.CERT_REQUIRED
    assert tls.client.current.check_hostname
    assert tls.server.current.num_tickets == 0, "no link begins without a look at a certificate"
