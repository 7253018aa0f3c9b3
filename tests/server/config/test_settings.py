"""How the flags of a node combine, and which contradictions are rejected."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.node.settings import NodeSettings
from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.declaration import SettingsError
from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import ServerSettings, resolve
from raftkv.server.net.addresses import Address, parse_address

NAMED = "n1=10.0.0.1:7401,n2=10.0.0.2:7401,n3=10.0.0.3:7401"


def settings(**flags: Any) -> ServerSettings:
    return resolve(parse_flags(data=Path("d"), **{"allow_plain_peers": True} | flags), "host-a")


def refusal(**flags: Any) -> str:
    with pytest.raises(SettingsError) as caught:
        settings(**flags)
    sentence = str(caught.value)
    assert "\n" not in sentence
    return sentence


def test_value_limit_defaults_to_that_of_etcd_for_its_api() -> None:
    default, lowered = ApiSettings.of(settings()), ApiSettings.of(settings(max_value_bytes=9))
    assert (default.value_bytes_max, default.etcd_value_bytes_max) == (1 << 20, 3 << 19)
    assert (lowered.value_bytes_max, lowered.etcd_value_bytes_max) == (9, 9)
    assert settings(max_txn_ops=500).flags.max_txn_ops == 500


def test_defaults() -> None:
    made = settings()
    assert made.name == "host-a"
    assert made.flags.addr == Address("127.0.0.1", 7400)
    assert made.peer_addr == made.advertise_peer == Address("127.0.0.1", 7401)
    assert made.advertise_client == "http://127.0.0.1:7400"
    assert (made.peers, made.flags.admin_addr, made.flags.metrics_addr) == (None, None, None)
    assert made.warnings == ()


def test_the_simulation_has_the_defaults_of_the_flags() -> None:
    real, simulated = settings().node_settings("1"), NodeSettings("n1", "", "", "1")
    assert real.raft_config(1) == simulated.raft_config(1)
    for name in ("tick_seconds", "history_keep_ms", "snapshot_bytes_min", "finalize_after_seconds"):
        assert getattr(real, name) == getattr(simulated, name), name


def test_forever_and_never_reach_the_node() -> None:
    node = settings(history_retention="forever", finalize_after="never").node_settings("1")
    assert (node.history_keep_ms, node.compacts_for_space) == (0, False)
    assert node.finalize_after_seconds is None
    assert settings(finalize_after="0").node_settings("1").finalize_after_seconds == 0


def test_default_times() -> None:
    node = settings().node_settings("1")
    assert node.tick_seconds * node.heartbeat_ticks == pytest.approx(0.080)
    shortest = node.tick_seconds * node.election_ticks
    assert shortest == pytest.approx(0.300)
    assert shortest + node.tick_seconds * node.election_jitter_ticks == pytest.approx(
        0.550, abs=node.tick_seconds
    )


@pytest.mark.parametrize(("heartbeat_ms", "election_ms"), [(10, 30), (100, 1000), (500, 5000)])
def test_other_times_keep_their_proportions(heartbeat_ms: int, election_ms: int) -> None:
    node = settings(heartbeat_ms=heartbeat_ms, election_ms=election_ms).node_settings("1")
    assert node.tick_seconds * node.heartbeat_ticks * 1000 == pytest.approx(heartbeat_ms)
    assert node.tick_seconds * node.election_ticks * 1000 == pytest.approx(election_ms)
    assert node.election_jitter_ticks >= node.election_ticks / 2


def test_a_peer_port_beyond_loopback_needs_tls_or_a_flag() -> None:
    strict = {"addr": "0.0.0.0:7400", "allow_plain_peers": False}
    assert "--allow-plain-peers" in refusal(**strict)
    assert "--ca-dir" in refusal(**strict, allow_anonymous=True, access_file=Path("a"))
    own_files = {f"peer_tls_{name}": Path(name) for name in ("cert", "key", "ca")}
    for way in ({"ca_dir": Path("ca")}, own_files, {"peer_addr": "127.0.0.1:7401"}):
        assert settings(**strict, **way).peer_addr.port == 7401


def test_the_peer_port_follows_the_client_port() -> None:
    made = settings(addr="10.0.0.9:9000")
    assert made.peer_addr == Address("10.0.0.9", 9001)
    assert made.advertise_client == "http://10.0.0.9:9000"


def test_a_wildcard_is_listened_on_but_never_advertised() -> None:
    made = settings(addr="0.0.0.0:7400")
    assert made.peer_addr == Address("0.0.0.0", 7401)
    assert made.advertise_peer == Address("host-a", 7401)
    assert made.advertise_client == "http://host-a:7400"
    assert "wildcard" in refusal(advertise_peer="0.0.0.0:1")
    assert "wildcard" in refusal(advertise_client="http://0.0.0.0:1")


def test_listening_beyond_loopback_without_tls_warns_once() -> None:
    [warning] = settings(addr="10.0.0.9:7400", admin_addr="127.0.0.1:7403").warnings
    assert "without TLS" in warning
    assert "10.0.0.9:7400" in warning
    assert "7403" not in warning
    assert ApiSettings.of(settings(addr="10.0.0.9:7400")).warnings == (warning,)


def test_tls_listeners_cause_no_warning() -> None:
    pem = Path("a.pem")
    open_to_all: dict[str, Any] = {"addr": "10.0.0.9:7400", "admin_addr": "10.0.0.9:7403"}
    for_clients: dict[str, Any] = {"tls_cert": pem, "tls_key": pem}
    for_peers: dict[str, Any] = {"peer_tls_cert": pem, "peer_tls_key": pem, "peer_tls_ca": pem}
    plain = settings(**open_to_all)
    assert plain.insecure_listeners == ("clients", "peers", "administrators")
    assert ApiSettings.of(plain).insecure_listeners == plain.insecure_listeners
    assert settings(**open_to_all, **for_clients).insecure_listeners == ("peers",)
    by_peers = settings(**open_to_all, **for_peers, auth_token_file=Path("t"))
    assert by_peers.insecure_listeners == ("clients", "administrators")
    assert "tokens" in by_peers.warnings[0]
    assert (
        settings(**open_to_all, **for_clients, auth_token_file=Path("t"))
        .warnings[0]
        .endswith("for peers (10.0.0.9:7401)")
    )
    both = settings(**open_to_all, **for_clients, **for_peers)
    assert (both.insecure_listeners, both.warnings) == ((), ())
    # Loopback listeners, and metrics, which are public by design.
    assert settings(metrics_addr="10.0.0.9:7402").insecure_listeners == ()


def test_advertised_url_has_the_listeners_scheme() -> None:
    pem = Path("a.pem")
    assert settings(tls_cert=pem, tls_key=pem).advertise_client == "https://127.0.0.1:7400"
    for given, secure, says in (
        ("h:1", True, "https://h:1"),
        ("h:1", False, "http://h:1"),
        ("https://h:1/", False, "https://h:1"),  # behind a TLS proxy
        ("HTTP://h:1", True, "http://h:1"),
    ):
        tls: dict[str, Any] = {"tls_cert": pem, "tls_key": pem} if secure else {}
        assert settings(advertise_client=given, **tls).advertise_client == says


def test_limits_reach_the_node() -> None:
    made = settings(
        history_retention="1.5h", quota_bytes=1 << 21, snapshot_min_bytes=4096, max_watchers=7
    )
    node = made.node_settings("1")
    assert (node.history_keep_ms, node.quota_bytes, node.snapshot_bytes_min) == (
        5_400_000, 1 << 21, 4096,
    )  # fmt: skip
    assert made.flags.max_watchers == 7
    plain = settings().node_settings("1")
    assert (plain.history_keep_ms, plain.snapshot_bytes_min) == (600_000, 64 << 20)
    assert (node.history_budget_bytes, plain.history_budget_bytes) == (0, 32 << 20)


def test_a_large_quota_and_etcds_jwt_options_are_accepted() -> None:
    made = settings(quota_bytes=300 << 30, auth_token="jwt,pub-key=k.pem,sign-method=ES256,ttl=5m")
    assert made.node_settings("1").quota_bytes == 300 << 30
    assert (made.jwt_key.method, made.jwt_key.path) == ("ES256", Path("k.pem"))
    assert made.flags.auth_token_ttl == 300
    assert settings(auth_token="simple").jwt_key is None


def test_default_quota_fits_the_volume(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    volume = SimpleNamespace(f_blocks=1 << 18, f_frsize=4096)  # 1 GiB
    asked = []

    def statvfs(path: Path) -> SimpleNamespace:
        asked.append(path)
        return volume

    monkeypatch.setattr("os.statvfs", statvfs)
    made = resolve(parse_flags(data=tmp_path / "not" / "there"), "host-a")
    assert made.node_settings("1").quota_bytes == (1 << 28) - (50 << 20)
    assert asked == [tmp_path], "of the directory in which the data will be"
    volume.f_blocks <<= 4
    assert made.node_settings("1").quota_bytes == 2 << 30, "the default"
    volume.f_blocks = 1
    assert made.node_settings("1").quota_bytes == 1 << 20, "the least default"
    assert settings(quota_bytes=4 << 30).node_settings("1").quota_bytes == 4 << 30, "as told"


def test_named_peers_determine_the_advertised_address() -> None:
    made = settings(id="n2", addr="0.0.0.0:7400", peers=NAMED)
    assert made.peers is not None
    assert made.peers.own.label == "n2"
    assert made.advertise_peer == Address("10.0.0.2", 7401)


def test_bare_peers_name_the_node_after_its_address() -> None:
    bare = "127.0.0.1:7411,127.0.0.1:7421"
    made = settings(peers=bare)
    assert made.name == "127.0.0.1:7401"
    assert made.peers is not None
    assert [entry.label for entry in made.peers.entries] == [
        "127.0.0.1:7401", "127.0.0.1:7411", "127.0.0.1:7421",
    ]  # fmt: skip
    assert settings(id="a", peers=bare).name == "a"
    with_itself = settings(peers=bare + ",localhost:7401").peers
    assert with_itself == made.peers


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ({"heartbeat_ms": 101, "election_ms": 302}, "less than three heartbeats"),
        ({"heartbeat_ms": 9}, "--heartbeat-ms"),
        ({"election_ms": 60_001}, "--election-ms"),
        ({"drain_seconds": -1.0}, "--drain-seconds"),
        ({"drain_seconds": 41.0}, "--drain-seconds"),
        ({"drain_seconds": float("nan")}, "--drain-seconds"),
        ({"max_value_bytes": 0}, "--max-value-bytes"),
        ({"max_txn_ops": 0}, "--max-txn-ops"),
        ({"max_watchers": -1}, "--max-watchers"),
        ({"quota_bytes": 1023}, "--quota-bytes must be between 1024"),
        ({"quota_bytes": 1 << 60}, "--quota-bytes"),
        ({"snapshot_min_bytes": 0}, "--snapshot-min-bytes"),
        ({"history_retention": "soon"}, "--history-keep): 'soon'"),
        ({"history_retention": "0.9s"}, "--history-keep"),
        ({"auth_token": "jwt,pub-key=k"}, "needs a sign-method"),
        ({"auth_token": "jwt,pub-key=k,sign-method=none"}, "needs a sign-method"),
        ({"auth_token": "jwt,pub-key=k,sign-method=HS256"}, "needs priv-key=FILE"),
        ({"auth_token": "jwt,pubkey=k,sign-method=RS256"}, "with the options"),
        ({"auth_token": ""}, "must be 'simple'"),
        ({"watch_progress_notify_interval": "soon"}, "--watch-progress-notify-interval: 'soon'"),
        ({"watch_progress_notify_interval": "1ms"}, "--watch-progress-notify-interval"),
        ({"history_retention": "8d"}, "--history-keep"),
        ({"history_retention": "-1m"}, "--history-keep"),
        ({"tls_cert": Path("c")}, "with --tls-key"),
        ({"tls_ca": Path("c")}, "with --tls-cert and --tls-key"),
        ({"peer_tls_cert": Path("c"), "peer_tls_key": Path("k")}, "with --peer-tls-ca"),
        ({"advertise_client": "ftp://h:1"}, "http or https"),
        ({"addr": "7400"}, "--addr: '7400' is not HOST:PORT"),
        ({"addr": ":7400"}, "':7400' is not HOST:PORT"),
        ({"addr": "::1:7400"}, "brackets"),
        ({"addr": "h:0"}, "port"),
        ({"addr": "h:65536"}, "port"),
        ({"addr": "h:٣"}, "port"),
        ({"addr": "http://h:1"}, "HOST:PORT"),
        ({"addr": "h:65535"}, "--peer-addr"),
        ({"peer_addr": "127.0.0.1:7400"}, "cannot share 127.0.0.1:7400"),
        ({"addr": "h:1", "admin_addr": "h:2"}, "cannot share h:2"),
        ({"id": "a b"}, "--id 'a b'"),
        ({"id": "a\nb"}, "--id"),
        ({"id": "n4", "peers": NAMED}, "lists n1, n2, n3, but this node's --id is n4"),
        ({"id": "n1", "peers": "n1=h:7401,n1=h:2"}, "the name n1 twice"),
        ({"id": "n1", "peers": "n1=h:7401,n2=h:7401"}, "the address h:7401 twice"),
        ({"id": "n1", "peers": "n1=h:7401,h:2"}, "mixes"),
        ({"id": "n1", "peers": "n1=h:7401,,"}, "empty entry"),
        ({"id": "n1", "peers": "n1=h:7402"}, "listens for peers at 127.0.0.1:7401"),
        ({"id": "n1", "peers": "n1=h:1", "advertise_peer": "i:1"}, "--advertise-peer is i:1"),
        ({"peers": ",".join(f"h:{n}" for n in range(1, 33))}, "at most 31"),
        ({"peers": "h:x"}, "port"),
    ],
)
def test_contradictions_are_rejected(flags: dict[str, Any], says: str) -> None:
    assert says in refusal(**flags)


def test_forwarded_port_can_be_advertised_explicitly() -> None:
    made = settings(id="n1", peers="n1=h:30001,n2=h:30002", advertise_peer="h:30001")
    assert made.peer_addr == Address("127.0.0.1", 7401)
    assert made.advertise_peer == Address("h", 30001)


@pytest.mark.parametrize("text", ["[::1]:7400", "n-0.peers.ns.svc:7401", "127.0.0.1:1", "h:65535"])
def test_addresses_round_trip(text: str) -> None:
    assert str(parse_address(text)) == text


@pytest.mark.parametrize(
    ("host", "is_loopback"),
    [("127.0.0.1", True), ("::1", True), ("localhost", True), ("127.9.9.9", True),
     ("0.0.0.0", False), ("::", False), ("10.0.0.1", False), ("example.org", False)],
)  # fmt: skip
def test_loopback(host: str, is_loopback: bool) -> None:
    assert Address(host, 1).is_loopback is is_loopback


@pytest.mark.parametrize(("memory_mib", "log_mib"), [(64, 4), (128, 4), (256, 12), (65536, 24)])
def test_a_node_with_little_memory_keeps_less_log(monkeypatch, memory_mib, log_mib):
    monkeypatch.setattr("raftkv.server.config.settings.memory_bytes", lambda: memory_mib << 20)
    assert settings().node_settings("1").log_bytes_max == log_mib << 20


@pytest.mark.parametrize(
    ("mebibytes", "limit"), [(64, 10_000), (128, 10_000), (256, 104_857), (4096, 1_000_000)]
)
def test_default_watch_limit_follows_the_memory(monkeypatch, mebibytes, limit) -> None:
    monkeypatch.setattr("raftkv.server.config.flags.memory_bytes", lambda: mebibytes << 20)
    assert settings().flags.max_watchers == limit
