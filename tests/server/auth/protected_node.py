"""A listener with users and every kind of token, and a store with known contents."""

import base64
import hashlib
from contextlib import asynccontextmanager
from functools import cache

import bcrypt
from google.protobuf import json_format

from raftkv.kv.commands import (
    AcquireLock,
    ChangeUsers,
    EnableEtcd,
    EtcdGrant,
    GrantLease,
    Put,
    encode_command,
)
from raftkv.kv.users import Permission, User
from raftkv.server.auth.access import AccessRole, Grant
from raftkv.server.auth.access_file import AccessRules, Step
from raftkv.server.auth.tokens import Tokens
from raftkv.server.auth.users import check_password, issue_token, with_bcrypt_hash
from raftkv.server.etcd.messages import lease_from_wire
from tests.server.auth import service_accounts as accounts
from tests.server.etcd.client import connected
from tests.server.http.fake_driver import LEADER_ID, FakeDriver, store_at
from tests.server.http.harness import serving

KEY = b"app/key"

ETCD_LEASE = 7  # has a key below app/
HASH = bcrypt.hashpw(b"password", bcrypt.gensalt(4))

USER = with_bcrypt_hash(HASH)
PROOF = check_password(USER, "password")


def with_roles(*roles):
    return User(roles, USER.salt, USER.proof_digest)


ENABLE = ChangeUsers(
    1,
    True,
    {"user without roles": USER}
    | {name: with_roles(name) for name in ("reader", "write-only", "writer", "root")},
    {
        name: (Permission(b"app/", b"app0", reads, writes),)
        for name, reads, writes in (
            ("reader", True, False), ("write-only", False, True), ("writer", True, True)
        )
    },
)  # fmt: skip
CONTENTS = (
    EnableEtcd(),
    Put(KEY, b"1"),
    GrantLease(30_000, 10),
    Put(b"app/other", b"1"),
    AcquireLock(KEY, b"me", 30_000, 0, 10),
    EtcdGrant(lease_from_wire(ETCD_LEASE), 30_000),
    Put(b"app/key/7", b"1", None, lease_from_wire(ETCD_LEASE)),
)


@cache
def token_of(caller: str) -> str:
    if caller in ("operator", "backup account", "account without grant"):
        return accounts.token(sub=caller)
    if caller in ("anonymous", "bad token", "file token"):
        return caller.replace("anonymous", "").replace(" ", "-")
    return issue_token(caller, USER, PROOF, None)


def node_tokens() -> Tokens:
    """Return the tokens of a cluster whose access file does not require any."""
    tokens = Tokens(None, lambda: accounts.NOW)
    digests = {hashlib.sha256(b"file-token").digest(): (Grant(AccessRole.READ, b"app/"),)}
    trusted = {"operator": "operator", "backups": "backup account"}
    tokens.set_rules(AccessRules(Step.PLAIN, tokens=accounts.RULES, by_digest=digests, **trusted))
    return tokens


def request_of(rpc):
    """Return a request that touches `KEY` or the lease, by the names of its fields."""
    key = base64.b64encode(KEY).decode()
    fields = {
        "key": key,
        "name": key if rpc.name in ("Lock", "Campaign", "Leader", "Observe") else "somebody",
        "ID": 0 if rpc.name == "LeaseGrant" else ETCD_LEASE,
        "lease": ETCD_LEASE,
        "keys": True,
        "targetID": LEADER_ID,
        "leader": {"key": key},
        "create_request": {"key": key},
        "compare": [{"key": key}],
        "success": [{"request_put": {"key": key}}],
        "hashedPassword": base64.b64encode(HASH).decode(),
    }
    if rpc.name == "MemberUpdate":
        fields["peerURLs"] = ["http://n3:7401"]
    if rpc.name == "Authenticate":
        fields = {"name": "reader", "password": "password"}
    return json_format.ParseDict(fields, rpc.request_type(), ignore_unknown_fields=True)


@asynccontextmanager
async def node(listener):
    async with (
        serving(listener=listener, tokens=node_tokens()) as served,
        connected(served.port) as client,
    ):
        yield served, client


def reset(driver: FakeDriver, *commands) -> None:
    driver.store, driver.unapplied = store_at(100), None
    for notify in driver.on_users:
        notify(driver.users)
    driver.apply(*map(encode_command, (*CONTENTS, *commands)))
    driver.change(state=FakeDriver.state.state)
