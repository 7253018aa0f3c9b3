"""Bearer tokens from `--auth-token-file` and from the access file, including ServiceAccounts.

The token file holds digests only, with one grant per line:

    # sha256 of the token                                            role   key prefix
    9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08 write  app/orders/

Tokens are never stored, logged or quoted in errors. Each node checks requests against its own
files.
"""

import hashlib
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote_to_bytes

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.server.auth.access import EVERYTHING, AccessRole, Grant, Principal
from raftkv.server.auth.access_file import AccessRules, Step
from raftkv.server.problems import FORBIDDEN, UNAUTHENTICATED, ApiProblem, Refused, quoted
from raftkv.text_files import decode_text

if TYPE_CHECKING:
    from raftkv.server.auth.service_accounts import Holder, ServiceAccounts
    from raftkv.server.auth.user_jwts import UserJwts

FILE_BYTES_MAX: Final = 1 << 20  # the file is parsed on the event loop, in about 25 ms
# The size of the cache of verified ServiceAccount tokens. The oldest is evicted first.
HOLDERS_MAX: Final = 10_000

_DIGEST: Final = re.compile(rb"[0-9a-fA-F]{64}")
_PREFIX: Final = re.compile(rb"(?:[!-$&-~]|%[0-9A-Fa-f]{2})+")
_ROLES: Final = {b"read": AccessRole.READ, b"write": AccessRole.WRITE, b"admin": AccessRole.ADMIN}

Grants = tuple[Grant, ...]
# The archiver watches all keys, and looks up their leases.
_FOR_BACKUPS: Final = Grant(AccessRole.READ, may_back_up=True)


class TokenFileError(ValueError):
    """An invalid token file. The message gives the line number, but never the line's contents."""


def parse_tokens(data: bytes) -> dict[bytes, Grants]:
    """Return the grants by token digest. Raise TokenFileError if the file is invalid."""
    grants: dict[bytes, Grants] = {}
    try:
        # Comments may be in any encoding.
        data = decode_text(data, "surrogateescape").encode(errors="surrogateescape")
    except ValueError as error:
        raise TokenFileError(f"the token file cannot be read: {error}") from None
    for number, line in enumerate(data.splitlines(), start=1):
        fields = line.split()
        if not fields or fields[0].startswith(b"#"):
            continue
        try:
            digest, grant = _parse_line(fields)
        except ValueError as error:
            raise TokenFileError(f"line {number} of the token file: {error}") from None
        grants[digest] = (*grants.get(digest, ()), grant)
    if not grants:
        # This also rejects a file that was truncated to be rewritten in place.
        raise TokenFileError("the token file contains no token")
    return grants


def _parse_line(fields: list[bytes]) -> tuple[bytes, Grant]:
    if len(fields) > 3 or len(fields) < 2:
        raise ValueError("expected the SHA-256 of a token, a role and an optional key prefix")
    if _DIGEST.fullmatch(fields[0]) is None:
        raise ValueError("the first field must be a SHA-256 digest in 64 hexadecimal digits")
    role = _ROLES.get(fields[1])
    if role is None:
        raise ValueError("the role must be read, write or admin")
    if len(fields) == 2:
        return bytes.fromhex(fields[0].decode()), Grant(role)
    if role is AccessRole.ADMIN:
        raise ValueError("the role admin takes no prefix")
    if _PREFIX.fullmatch(fields[2]) is None:
        raise ValueError("the prefix is not percent-encoded")
    prefix = unquote_to_bytes(fields[2])
    if len(prefix) > KEY_BYTES_MAX:
        raise ValueError(f"the prefix is longer than {KEY_BYTES_MAX} bytes")
    return bytes.fromhex(fields[0].decode()), Grant(role, prefix)


class Tokens:
    """The currently valid tokens."""

    def __init__(self, path: Path | None, clock: Callable[[], float] = time.time) -> None:
        """Call `load` or `set_rules` before use. ``clock`` returns Unix time."""
        self.path = path
        #: Verifies the tokens that another program signs for etcd users.
        self.user_jwts: UserJwts | None = None
        self._clock = clock
        self._file_grants: dict[bytes, Grants] = {}
        self.rules = AccessRules()
        #: Called after the rules have changed.
        self.on_change: list[Callable[[], None]] = []
        self._accounts: ServiceAccounts | None = None
        self._holders: dict[bytes, Holder] = {}  # verified ServiceAccount tokens, by digest
        self._grants: dict[bytes, Grants] = {}  # all sources merged, by digest

    def load(self) -> None:
        """Reload the token file. On OSError or TokenFileError, the old tokens stay in use."""
        assert self.path is not None, "no token file is configured"
        with self.path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise TokenFileError(f"the token file is larger than {FILE_BYTES_MAX} bytes")
        self._file_grants = parse_tokens(data)
        self._merge()

    def set_rules(self, rules: AccessRules) -> None:
        """Apply the rules of an access file, keeping cached tokens that are still valid."""
        accounts = None
        if rules.tokens is not None:
            # Imported lazily: the JWT library takes about 7 MB.
            from raftkv.server.auth.service_accounts import ServiceAccounts  # noqa: PLC0415

            accounts = ServiceAccounts(rules.tokens)
        before = self._accounts
        self._holders = {
            digest: holder
            for digest, holder in self._holders.items()
            if accounts and before and accounts.still_accepts(holder, before)
        }
        self.rules, self._accounts = rules, accounts
        self._merge()
        for notify in self.on_change:
            notify()

    def evict_expired(self) -> None:
        """Evict expired ServiceAccount tokens. Call it every second."""
        now = self._clock()
        expired = [digest for digest, holder in self._holders.items() if holder.valid_until <= now]
        for digest in expired:
            del self._holders[digest]
            self._grants.pop(digest, None)

    def _merge(self) -> None:
        rules = self.rules
        self._grants = {
            digest: self._grants_of(holder.subject) for digest, holder in self._holders.items()
        }
        for listed in (rules.by_digest, self._file_grants):
            for digest, grants in listed.items():
                self._grants[digest] = (*self._grants.get(digest, ()), *grants)

    def _grants_of(self, subject: str) -> Grants:
        """Return the grants of a ServiceAccount, such as ``system:serviceaccount:shop:web``."""
        rules = self.rules
        namespace = subject.rpartition(":")[0]
        listed = *rules.by_subject.get(subject, ()), *rules.by_subject.get(f"{namespace}:*", ())
        return (*listed, _FOR_BACKUPS) if subject == rules.backups else listed

    @property
    def auth_enabled(self) -> bool:
        """Whether requests to the client port need a token."""
        return self.path is not None or self.rules.needs_token

    @property
    def admin_auth_enabled(self) -> bool:
        """Whether requests to the admin port need a token."""
        rules = self.rules
        return self.auth_enabled or (rules.operator is not None and rules.step is Step.TLS)

    def identify(self, token: str, *, is_admin_port: bool) -> Principal:
        """Return the name and grants of a token.

        The lookup is by digest, so its timing reveals nothing about the tokens that exist.
        """
        digest = hashlib.sha256(token.encode()).digest()
        if digest not in self._grants:
            try:
                self._verify(token, digest)
            except Refused as refused:
                return Principal(name_of_token(token), problem=refused.problem)
        grants, holder, rules = self._grants[digest], self._holders.get(digest), self.rules
        if holder is None:
            return Principal(f"token {digest[:4].hex()}", grants, is_static_token=True)
        subject = holder.subject
        name = subject.removeprefix("system:serviceaccount:").replace(":", "/")
        if is_admin_port and subject in (rules.operator, rules.restorer):
            return Principal(name, EVERYTHING)
        if not grants:
            detail = f"{subject} has no grant in this cluster"
            return Principal(name, problem=ApiProblem(FORBIDDEN, detail))
        return Principal(name, grants)

    def identify_certificate(self, common_name: str) -> Principal | None:
        """Return the grants of the subject ``cn:NAME``, or None if it needs a token."""
        subject = f"cn:{common_name}"
        if grants := self.rules.by_subject.get(subject):
            return Principal(subject, grants)
        if self.rules.client_authorities is None:
            return None
        detail = f"{quoted(subject)} has no grant in this cluster"
        return Principal(subject, problem=ApiProblem(FORBIDDEN, detail))

    def _verify(self, token: str, digest: bytes) -> None:
        """Verify a ServiceAccount token and cache the result. Raise Refused if it is not valid."""
        if self._accounts is None or token.count(".") != 2:
            raise Refused(UNAUTHENTICATED, "the token is not valid")
        holder = self._accounts.check(token, self._clock())
        if len(self._holders) >= HOLDERS_MAX:
            oldest = next(iter(self._holders))
            del self._holders[oldest]
            self._grants.pop(oldest, None)
        self._holders[digest] = holder
        self._grants[digest] = self._grants_of(holder.subject)


def name_of_token(token: str) -> str:
    """Return a name that identifies a token in the audit log without revealing it."""
    return f"token {hashlib.sha256(token.encode()).hexdigest()[:8]}"
