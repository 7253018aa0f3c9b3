"""Seeded random requests to etcd's API, valid and invalid, over a small key space.

The messages come from aetcd, so a mistake in RaftKV's own `rpc.proto` cannot hide itself.
"""

import random
from typing import Any

from aetcd import rpc
from google.protobuf.message import Message

KEYS = (b"a", b"a/1", b"a/2", b"ab", b"b", b"b\x00", b"c", b"\x00", b"\xff")
VALUES = (b"", b"1", b"2", b"value", b"\x00\xff")
LEASES = (1, 2, 3, 2**63 - 1, -5)
NAMES = ("ann", "bob", "root", "")


class Requests:
    """Generates requests. The caller keeps ``revision`` current."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.revision = 1
        self._may_keep = True

    def next(self) -> tuple[str, Message]:
        """Return a method, as `Service.Method`, and a request for it."""
        weights = {
            self.put: 25,
            self.range: 20,
            self.delete: 6,
            self.txn: 25,
            self.compact: 1,
            self.lease: 10,
            self.auth: 10,
        }
        (make,) = self.rng.choices(list(weights), list(weights.values()))
        return make()

    def put(self) -> tuple[str, Message]:
        return "KV.Put", rpc.PutRequest(**self._put())

    def range(self) -> tuple[str, Message]:
        return "KV.Range", rpc.RangeRequest(**self._range())

    def delete(self) -> tuple[str, Message]:
        return "KV.DeleteRange", rpc.DeleteRangeRequest(**self._delete())

    def txn(self) -> tuple[str, Message]:
        # etcd 3.7 crashes if a transaction deletes to the end of the key space, and then keeps
        # the value or lease of a deleted key. So a transaction does only one of the two.
        self._may_keep = self._chance(0.5)
        return "KV.Txn", rpc.TxnRequest(**self._txn(depth=0))

    def compact(self) -> tuple[str, Message]:
        return "KV.Compact", rpc.CompactionRequest(revision=self._revision(), physical=True)

    def lease(self) -> tuple[str, Message]:
        lease = self.rng.choice(LEASES)
        # No lease may expire during a run, because the two servers would not agree on when.
        ttl = self.rng.choice((1000, 5000, 9_000_000_000, 9_000_000_001))
        grant = ("Lease.LeaseGrant", rpc.LeaseGrantRequest(ID=lease, TTL=ttl))
        return self.rng.choice(
            [
                grant,
                grant,
                ("Lease.LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease)),
                ("Lease.LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=lease)),
                ("Lease.LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=lease, keys=True)),
                ("Lease.LeaseLeases", rpc.LeaseLeasesRequest()),
            ]
        )

    def auth(self) -> tuple[str, Message]:
        user, role = self.rng.choice(NAMES), self.rng.choice(NAMES)
        span = self._span()
        permission = {"permType": self.rng.randrange(3), **span}
        fields = {
            "UserAdd": {"name": user, "options": {"no_password": True}},
            "UserGet": {"name": user},
            "UserList": {},
            "UserDelete": {"name": user},
            "UserGrantRole": {"user": user, "role": role},
            "UserRevokeRole": {"name": user, "role": role},
            "RoleAdd": {"name": role},
            "RoleGet": {"role": role},
            "RoleList": {},
            "RoleDelete": {"role": role},
            "RoleGrantPermission": {"name": role, "perm": permission},
            "RoleRevokePermission": {"role": role, **span},
        }
        method = self.rng.choice([*fields, "UserAdd", "RoleAdd", "RoleGrantPermission"])
        return f"Auth.{method}", getattr(rpc, f"Auth{method}Request")(**fields[method])

    def watch(self) -> Message:
        """Return a request to watch from a revision that has already been reached."""
        return rpc.WatchCreateRequest(
            **self._span(),
            start_revision=max(1, self.revision - self.rng.randrange(40)),
            prev_kv=self._chance(0.5),
            filters=[kind for kind in (0, 1) if self._chance(0.2)],
        )

    def _chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def _key(self) -> bytes:
        return b"" if self._chance(0.01) else self.rng.choice(KEYS)

    def _span(self) -> dict[str, bytes]:
        end = self.rng.choice((b"", b"", b"\x00", self._key()))
        return {"key": self._key(), "range_end": end}

    def _revision(self) -> int:
        """Return a revision that is usually recent, and sometimes in the future or negative."""
        return -1 if self._chance(0.03) else self.revision + 1 - self.rng.randrange(20)

    def _put(self) -> dict[str, Any]:
        ignore_value, ignore_lease = self._chance(0.08), self._chance(0.08)
        return {
            "key": self._key(),
            "value": b"" if ignore_value and self._chance(0.9) else self.rng.choice(VALUES),
            "lease": self.rng.choice(LEASES) if self._chance(0.15) else 0,
            "prev_kv": self._chance(0.3),
            "ignore_value": ignore_value,
            "ignore_lease": ignore_lease,
        }

    def _range(self) -> dict[str, Any]:
        bounds = ("min_mod", "max_mod", "min_create", "max_create")
        return {
            **self._span(),
            "limit": self.rng.choice((0, 0, 0, 1, 2, 5, -1)),
            "revision": self._revision() if self._chance(0.25) else 0,
            "sort_order": self.rng.randrange(3) if self._chance(0.4) else 0,
            "sort_target": self.rng.randrange(5) if self._chance(0.4) else 0,
            "serializable": self._chance(0.2),
            "keys_only": self._chance(0.15),
            "count_only": self._chance(0.1),
            **{f"{bound}_revision": self._revision() for bound in bounds if self._chance(0.08)},
        }

    def _delete(self) -> dict[str, Any]:
        span = self._span() if self._chance(0.3) else {"key": self._key()}
        return {**span, "prev_kv": self._chance(0.5)}

    def _compare(self) -> dict[str, Any]:
        target, field, value = self.rng.choice(
            [
                ("VERSION", "version", self.rng.randrange(4)),
                ("CREATE", "create_revision", self.rng.choice((0, self._revision()))),
                ("MOD", "mod_revision", self.rng.choice((0, self._revision()))),
                ("VALUE", "value", self.rng.choice(VALUES)),
                ("LEASE", "lease", self.rng.choice((0, *LEASES))),
            ]
        )
        # Negative lease IDs sort differently (see "lease IDs" in the table of differences).
        results = ("EQUAL", "NOT_EQUAL") + (() if target == "LEASE" else ("LESS", "GREATER"))
        return {**self._span(), "result": self.rng.choice(results), "target": target, field: value}

    def _txn(self, depth: int) -> dict[str, Any]:
        def put() -> dict[str, Any]:
            plain = {} if self._may_keep else {"ignore_value": False, "ignore_lease": False}
            return self._put() | plain

        def delete() -> dict[str, Any]:
            request = self._delete()
            if self._may_keep and request.get("range_end") == b"\x00":
                request["range_end"] = b"\xff"
            return request

        makers = {"put": put, "range": self._range, "delete_range": delete}
        if depth < 2:
            makers["txn"] = lambda: self._txn(depth + 1)

        def operations() -> list[dict[str, Any]]:
            kinds = self.rng.choices(list(makers), k=self.rng.randrange(4 - depth))
            return [{f"request_{kind}": makers[kind]()} for kind in kinds]

        compares = [self._compare() for _ in range(self.rng.randrange(3))]
        return {"compare": compares, "success": operations(), "failure": operations()}
