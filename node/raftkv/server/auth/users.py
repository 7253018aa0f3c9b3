"""Users of etcd's API: how a client shows which one it is, and what that user may do. Pure.

A password becomes a proof, by scrypt and a salt, and the store keeps the proof's SHA-256. Whoever
knows the password gets the proof as a token. So all nodes can check a token at once, nobody can
make one of what the store or a backup holds, and a new password ends all that there were.
"""

import hashlib
import hmac
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable
from typing import Final

from raftkv.kv.users import Permission, User, Users
from raftkv.server.auth.access import Grant, Role

#: Who may do everything, and the role that says so.
ROOT: Final = "root"

_SALT_BYTES: Final = 16
_PROOF_BYTES: Final = 32
# 16 MB and some tens of milliseconds, for each try of who guesses.
_COST: Final = {"n": 1 << 14, "r": 8, "p": 1}

# Every user may see how the cluster is, and make leases: a grant on no key.
_OF_ANY_USER: Final = Grant(Role.WRITE, within=(b"", b""))


def with_password(password: str) -> User:
    """A user without roles. Takes long: not for the event loop."""
    salt = secrets.token_bytes(_SALT_BYTES)
    return User((), salt, hashlib.sha256(_proof(password, salt)).digest())


def token_for(name: str, user: User, password: str) -> str | None:
    """The token of a user; None: the password is wrong. Takes long: not for the event loop."""
    proof = _proof(password, user.salt)
    if not _is_proof(user, proof):
        return None
    return f"{_encode(name.encode())}.{_encode(proof)}"


def user_of_token(users: Users, token: str) -> str | None:
    """Whose token it is; None: it is nobody's, or no longer."""
    name, _, proof = token.partition(".")
    try:
        decoded = _decode(name).decode()
        user = users.users.get(decoded)
        return decoded if user is not None and _is_proof(user, _decode(proof)) else None
    except ValueError:
        return None


def grants_of(users: Users, name: str) -> tuple[Grant, ...]:
    """What a user may do. Of one who does not exist: nothing at all."""
    user = users.users.get(name)
    if user is None:
        return ()
    if ROOT in user.roles:
        return (Grant(Role.ADMIN),)
    permissions = [each for role in user.roles for each in users.roles.get(role, ())]
    reads = (Grant(Role.READ, within=each) for each in _joined(p for p in permissions if p.reads))
    writes = (
        Grant(Role.WRITE, within=each, is_blind=True)
        for each in _joined(p for p in permissions if p.writes)
    )
    return (_OF_ANY_USER, *reads, *writes)


def _joined(permissions: Iterable[Permission]) -> list[tuple[bytes, bytes | None]]:
    """The ranges of permissions, where two that touch are one: a call may reach over both."""
    joined: list[tuple[bytes, bytes | None]] = []
    for start, end in sorted(
        ((p.start, p.start + b"\0" if p.end == b"" else p.end) for p in permissions),
        key=lambda each: each[0],
    ):
        if joined and (joined[-1][1] is None or start <= joined[-1][1]):
            first, last = joined[-1]
            joined[-1] = first, None if last is None or end is None else max(last, end)
        else:
            joined.append((start, end))
    return joined


def _proof(password: str, salt: bytes) -> bytes:
    return hashlib.scrypt(password.encode(), salt=salt, dklen=_PROOF_BYTES, **_COST)


def _is_proof(user: User, proof: bytes) -> bool:
    return hmac.compare_digest(hashlib.sha256(proof).digest(), user.proof_digest)


def _encode(data: bytes) -> str:
    return urlsafe_b64encode(data).decode("ascii").rstrip("=")


def _decode(text: str) -> bytes:
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))
