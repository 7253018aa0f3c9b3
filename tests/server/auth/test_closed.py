"""Until credentials are configured, a member serves only its own machine."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from raftkv.cli.main import main
from raftkv.client import SyncClient
from raftkv.kv.users import Users
from raftkv.server.auth.access import Admin, BackUp, ReadKey, ReadRange, WriteKey, allows
from raftkv.server.auth.access_file import AccessRules, Step, parse_access
from raftkv.server.auth.callers import Callers
from raftkv.server.auth.tokens import Tokens, name_of_token
from raftkv.server.net import sockets
from tests.e2e.pods.stranger import walk
from tests.server.auth import service_accounts as accounts
from tests.server.auth.protected_node import USER
from tests.support import strangers
from tests.support.embedded import EmbeddedNode, embedded_node
from tests.support.ports import free_port
from tests.support.waiting import until_sync

TOKEN_FILE = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08 admin\n"  # "test"
ACCOUNT = "system:serviceaccount:"


@pytest.fixture
def leave_the_machine(monkeypatch):
    """Make later connections look remote. `tests/network/test_closed.py` has real ones."""
    return lambda: monkeypatch.setattr(sockets, "_is_loopback_address", lambda _: False)


def tokens_of(**rules):
    tokens = Tokens(None, lambda: accounts.NOW)
    tokens.set_rules(AccessRules(tokens=accounts.RULES, **rules))
    return tokens


def as_account(callers, name, **options):
    return callers.identify([accounts.token(sub=ACCOUNT + name)], None, accounts.NOW, **options)


# ---- the rule -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("peer", "own", "expected"),
    [
        ("127.0.0.1", "127.0.0.1", True),
        ("127.0.0.1", "127.0.1.1", True),
        ("::1", "::1", True),
        ("::ffff:127.0.0.1", "::ffff:127.0.0.1", True),
        ("127.0.0.6", "10.0.0.7", False),  # a mesh's sidecar
        ("10.0.0.8", "127.0.0.1", False),
        ("10.0.0.7", "10.0.0.7", False),
        ("fe80::1%eth0", "fe80::2%eth0", False),
        (None, "127.0.0.1", False),  # the connection was reset
    ],
)
def test_both_ends_must_be_loopback(peer, own, expected):
    ends = {"peername": peer and (peer, 1), "sockname": (own, 7400)}
    assert sockets.is_loopback(SimpleNamespace(get_extra_info=ends.get)) is expected


@pytest.mark.parametrize(
    ("rules", "options", "has_users", "stricter_peer", "expected"),
    [
        ({}, {}, False, None, "local"),
        ({"operator": "o", "backups": "b"}, {}, False, None, "local"),
        ({"client_authorities": "PEM"}, {}, False, None, "local"),
        ({}, {}, False, "n2", "none"),
        ({"operator": "o"}, {}, False, "n2", "local"),
        ({}, {"allows_anonymous": True}, False, "n2", "all"),
        ({"allows_anonymous": True}, {}, False, None, "all"),
        ({"needs_token": True}, {"allows_anonymous": True}, False, None, "none"),
        ({"needs_token": True, "allows_anonymous": True}, {}, False, None, "none"),
        ({}, {"allows_anonymous": True}, True, None, "none"),
    ],
)
def test_who_is_served_without_credentials(rules, options, has_users, stricter_peer, expected):
    callers = Callers(tokens_of(**rules), **options)
    callers.set_users(Users(2, has_users, {"ann": USER}))
    callers.set_stricter_peer(stricter_peer)
    assert callers.anonymous == expected
    served = [
        callers.identify((), None, 0, is_local=each).problem is None for each in (False, True)
    ]
    assert served == [expected == "all", expected != "none"]


def test_required_certificates_are_credentials():
    callers = Callers(needs_certificate=True)
    callers.set_stricter_peer("n2")
    assert callers.identify((), "app", 0).problem is None
    assert callers.anonymous == "none"


def test_starting_member_sends_a_possible_user_elsewhere():
    problem = Callers(knows_users=lambda: False).identify(["token"], None, 0).problem
    assert (problem.kind.status, problem.kind.retryable) == (503, True)
    assert "--allow-anonymous" in problem.detail


@pytest.mark.parametrize("step", Step)
@pytest.mark.parametrize("needs_token", [False, True])
def test_only_the_operator_reaches_the_admin_port_at_every_step(step, needs_token):
    tokens = tokens_of(step=step, operator=f"{ACCOUNT}system:operator", needs_token=needs_token)
    callers = Callers(tokens, is_admin_port=True)
    assert allows(as_account(callers, "system:operator").grants, Admin())
    assert as_account(callers, "shop:web").problem.kind.status == 403
    refused = callers.identify(["guess"], None, 0)
    assert (refused.grants, refused.name) == ((), name_of_token("guess"))
    assert not callers.identify((), None, 0).grants


# ---- grants ---------------------------------------------------------------------------------


def callers_with(*grants, **more):
    grants = [{**each, "subject": ACCOUNT + each["subject"]} for each in grants]
    file = {"tls": {"step": 3, "clients": "Optional"}, "grants": grants or None, **more}
    rules = parse_access(json.dumps(file).encode())
    return Callers(
        tokens_of(by_subject=rules.by_subject, needs_token=rules.needs_token, backups=rules.backups)
    )


def test_wildcard_covers_the_accounts_of_one_namespace():
    callers = callers_with(
        {"subject": "shop:*", "role": "read"},
        {"subject": "shop:web", "role": "write", "prefix": "web/"},
    )
    web, other = (as_account(callers, name).grants for name in ("shop:web", "shop:other"))
    assert [allows(web, each) for each in (ReadKey(b"a"), WriteKey(b"web/a"))] == [True, True]
    assert [allows(other, each) for each in (ReadKey(b"a"), WriteKey(b"web/a"))] == [True, False]
    for stranger in ("shop2:web", "sho:p", "shop:x:y", "shop"):
        assert as_account(callers, stranger).problem.kind.status == 403


@pytest.mark.parametrize("own", [(), ({"subject": "shop:app", "role": "write", "prefix": "a/"},)])
def test_backup_account_may_read_and_back_up_and_keeps_its_own_grants(own):
    grants = as_account(callers_with(*own, backups=f"{ACCOUNT}shop:app"), "shop:app").grants
    assert allows(grants, BackUp())
    assert allows(grants, ReadRange(b"", None))
    assert not allows(grants, Admin())
    assert not allows(grants, WriteKey(b"b/key"))
    assert allows(grants, WriteKey(b"a/key")) is bool(own)


# ---- real nodes -----------------------------------------------------------------------------


def test_stranger_gets_only_what_the_security_policy_lists(leave_the_machine):
    ports = {"admin": free_port(), "metrics": free_port()}
    addresses = {f"{name}_addr": f"127.0.0.1:{port}" for name, port in ports.items()}
    with embedded_node(**addresses) as node:
        revision = node.put("app/key", b"secret")
        leave_the_machine()
        for name, port in (ports | {"client": node.port}).items():
            responses = walk("127.0.0.1", port, strangers.CALLS)
            assert strangers.answered(responses) == strangers.public(name)
        assert node._process._service.revision == revision


@pytest.mark.parametrize("header", ["forwarded", "via", "x-forwarded-for", "x-real-ip"])
def test_caller_behind_a_local_proxy_is_a_stranger(header):
    with embedded_node() as node:
        revision = node.put("app/key", b"secret")
        responses = walk("127.0.0.1", node.port, strangers.CALLS, headers={header: "192.0.2.1"})
        assert strangers.answered(responses) == strangers.public("client")
        assert node._process._service.revision == revision


def test_proxy_is_served_if_anonymous_callers_are_allowed():
    calls = [("GET", "/v1/kv/a", ""), ("gRPC", "/etcdserverpb.KV/Range", "0a0161")]
    with embedded_node(allow_anonymous=True) as node:
        node.put("a", b"secret")
        responses = walk("127.0.0.1", node.port, calls, headers={"via": "1.1 proxy"})
    assert ["secret" in each for each in responses] == [True, True]


def test_stranger_gets_no_more_from_the_admin_port_of_an_operator(leave_the_machine, tmp_path):
    assert CliRunner().invoke(main, ["certs", str(tmp_path / "ca"), "127.0.0.1"]).exit_code == 0
    access = {"tls": {"step": 3, "clients": "Optional"}, "operator": f"{ACCOUNT}system:operator"}
    (tmp_path / "access.json").write_text(json.dumps(access))
    files, port = {"ca_dir": tmp_path / "ca", "access_file": tmp_path / "access.json"}, free_port()
    with embedded_node(admin_addr=f"127.0.0.1:{port}", **files):
        leave_the_machine()
        responses = walk("127.0.0.1", port, strangers.CALLS, is_encrypted=True)
    assert strangers.answered(responses) == strangers.public("admin")


def test_refusal_says_how_to_get_in_and_reveals_no_revision(leave_the_machine):
    with embedded_node() as node:
        leave_the_machine()
        status, body = node.call("GET", "/v1/kv/a")
        (over_grpc,) = walk("127.0.0.1", node.port, [("gRPC", "/etcdserverpb.KV/Range", "0a0161")])
    assert (status, json.loads(body)["code"]) == (403, "local_only")
    assert over_grpc.startswith("status 7 ")
    for text in (body.decode(), over_grpc):
        assert all(each in text for each in ("spec.access", "--auth-token-file", "--allow-anon"))
        assert "revision" not in text


def test_allow_anonymous_serves_a_stranger(leave_the_machine):
    leave_the_machine()
    with embedded_node(allow_anonymous=True) as node:
        node.put("a", b"1")
        assert node.values() == {b"a": b"1"}
        assert node.json("GET", "/v1/status")["anonymous"] == "all"


def test_member_without_the_tokens_of_its_peer_serves_no_client(tmp_path):
    (tokens := tmp_path / "tokens").write_text(TOKEN_FILE)
    ports = {name: free_port() for name in ("n1", "n2", "n3")}
    peers = ",".join(f"{name}=127.0.0.1:{port}" for name, port in ports.items())

    def member(name, **flags):
        return EmbeddedNode(tmp_path, name, peer_port=ports[name], peers=peers, **flags)

    with (
        member("n1", auth_token_file=tokens) as strict,
        member("n2") as lacking,
        member("n3", allow_anonymous=True) as allowing,
    ):
        strict.wait_ready()
        allowing.wait_ready()
        allowing.put("a", b"1")
        until_sync(
            lambda: lacking.call("GET", "/readyz")[1] == b"[-] has credentials if its peers do\n"
        )
        status, body = lacking.call("GET", "/v1/kv/a?consistency=local")
        assert (status, json.loads(body)["code"]) == (503, "credentials_missing")
        assert "n1 requires" in json.loads(body)["detail"]
        with SyncClient([lacking.url, strict.url], token="test") as client:
            assert client.increment("a") == 2

        strict.stop()  # one member that was started by mistake does not stop the others for good
        lacking.wait_ready()
        until_sync(lambda: lacking.call("GET", "/v1/kv/a") == (200, b"2"))
