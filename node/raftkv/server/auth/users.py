"""Passwords, tokens and grants of etcd users.

A password is stretched into a *proof*, and the store keeps only the proof's SHA-256. A token holds
the user's name and the proof. So every node can verify a token cheaply, a backup is not enough to
forge one, and a new password revokes all earlier tokens.

The proof is derived with scrypt. For a password that was supplied as a bcrypt hash, it is derived
from that hash, and the stored salt starts with bcrypt's own cost and salt. Both kinds share one
record format.

A token that expires also holds its issue time, signed with the user's salt, which no client sees.
"""

import hashlib
import hmac
import secrets
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Iterable
from typing import Final, NamedTuple

import bcrypt

from raftkv.kv.users import BCRYPT_SETTING_BYTES, Permission, User, Users, user_of_bcrypt_hash
from raftkv.server.auth.access import EVERYTHING, AccessRole, Grant

#: The name of the administrator, and of the role that allows everything.
ROOT: Final = "root"

_SALT_BYTES: Final = 16
_PROOF_BYTES: Final = 32
# Each password guess costs 16 MB and tens of milliseconds.
_SCRYPT_COST: Final = {"n": 1 << 14, "r": 8, "p": 1}

_BCRYPT_PASSWORD_BYTES: Final = 72  # bcrypt ignores further bytes

# An empty grant that lets every user see the cluster's status and create leases, as in etcd.
_BASE_GRANT: Final = Grant(AccessRole.WRITE, within=(b"", b""))


class VerifiedToken(NamedTuple):
    """The contents of a valid token."""

    name: str
    issued_at_ms: int | None  # Unix time; None if it was issued without a lifetime


def with_password(password: str) -> User:
    """Return a user with this password and no roles. Too slow for the event loop."""
    salt = secrets.token_bytes(_SALT_BYTES)
    return User((), salt, hashlib.sha256(_derive_proof(password, salt)).digest())


def with_bcrypt_hash(hashed: bytes) -> User:
    """Return a user whose password has this bcrypt hash. Raise ValueError if it is not usable."""
    return user_of_bcrypt_hash(hashed, secrets.token_bytes(_SALT_BYTES))


def with_unknown_password() -> User:
    """Return a user who cannot log in until a password is set."""
    return User((), secrets.token_bytes(_SALT_BYTES), secrets.token_bytes(_PROOF_BYTES))


def check_password(user: User, password: str) -> bytes | None:
    """Return the proof, or None if the password is wrong. Too slow for the event loop."""
    proof = _derive_proof(password, user.salt)
    return proof if _is_proof(user, proof) else None


def issue_token(name: str, user: User, proof: bytes, issued_at_ms: int | None) -> str:
    """Return the token for the result of `check_password`."""
    token = f"{_encode(name.encode())}.{_encode(proof)}"
    if issued_at_ms is None:
        return token
    return f"{token}.{issued_at_ms}.{_sign(user, str(issued_at_ms))}"


def verify_token(users: Users, token: str) -> VerifiedToken | None:
    """Return the contents of a token, or None if it is not valid for any of ``users``."""
    try:
        encoded_name, proof, *expiry = token.split(".")
        name = _decode(encoded_name).decode()
        user = users.users.get(name)
        if user is None or not _is_proof(user, _decode(proof)):
            return None
        if not expiry:
            return VerifiedToken(name, None)
        issued_at, signature = expiry
        is_signed = hmac.compare_digest(signature.encode(), _sign(user, issued_at).encode())
        return VerifiedToken(name, int(issued_at)) if is_signed else None
    except ValueError:
        return None


def grants_of(users: Users, name: str) -> tuple[Grant, ...]:
    """Return a user's grants; an unknown user has none."""
    user = users.users.get(name)
    if user is None:
        return ()
    if ROOT in user.roles:
        return EVERYTHING
    permissions = [each for role in user.roles for each in users.roles.get(role, ())]
    reads = (
        Grant(AccessRole.READ, within=each)
        for each in _merge_ranges(p for p in permissions if p.reads)
    )
    writes = (
        Grant(AccessRole.WRITE, within=each, write_only=True)
        for each in _merge_ranges(p for p in permissions if p.writes)
    )
    return (*reads, *writes, _BASE_GRANT)


def _merge_ranges(permissions: Iterable[Permission]) -> list[tuple[bytes, bytes | None]]:
    """Merge overlapping and adjacent ranges, so that a request may span several permissions."""
    merged: list[tuple[bytes, bytes | None]] = []
    for start, end in sorted(
        ((p.start, p.start + b"\0" if p.end == b"" else p.end) for p in permissions),
        key=lambda each: each[0],
    ):
        if merged and (merged[-1][1] is None or start <= merged[-1][1]):
            first, last = merged[-1]
            merged[-1] = first, None if last is None or end is None else max(last, end)
        else:
            # etcd writes the first key as "\0". Keys are never empty, so "" means the same.
            merged.append((b"" if start == b"\0" else start, end))
    return merged


def _derive_proof(password: str, salt: bytes) -> bytes:
    if len(salt) <= _SALT_BYTES:
        return hashlib.scrypt(password.encode(), salt=salt, dklen=_PROOF_BYTES, **_SCRYPT_COST)
    hashed = bcrypt.hashpw(password.encode()[:_BCRYPT_PASSWORD_BYTES], salt[:BCRYPT_SETTING_BYTES])
    return hmac.digest(salt, hashed, "sha256")


def _sign(user: User, text: str) -> str:
    return _encode(hmac.digest(user.salt, b"issued at " + text.encode(), "sha256")[:16])


def _is_proof(user: User, proof: bytes) -> bool:
    return hmac.compare_digest(hashlib.sha256(proof).digest(), user.proof_digest)


def _encode(data: bytes) -> str:
    return urlsafe_b64encode(data).decode("ascii").rstrip("=")


def _decode(text: str) -> bytes:
    # `urlsafe_b64decode` would print a warning for a client's token that has a `+` or `/`.
    return b64decode(text.replace("-", "+").replace("_", "/") + "=" * (-len(text) % 4))
