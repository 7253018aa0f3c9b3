"""Authentication: maps the credentials of a request to a name and grants.

`Callers.identify` is the only place that decides this, for every protocol and listener. To add a
kind of credential, return a `Principal` for it there.
"""

import re
import time
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Final

from raftkv.kv.users import NO_USERS, Users
from raftkv.server.auth.access import (
    EVERYTHING,
    OLD_USERS_REVISION,
    TOKEN_NEEDED,
    USER_NEEDED,
    Caller,
    Principal,
    unauthenticated,
)
from raftkv.server.auth.closed import NOT_LOCAL, USERS_UNKNOWN, Anonymous, lacks_credentials
from raftkv.server.auth.tokens import Tokens, name_of_token
from raftkv.server.auth.users import grants_of, issue_token, verify_token
from raftkv.server.problems import ApiProblem

TOKEN_BYTES_MAX: Final = 4096
_CACHED_MAX: Final = 10_000

# Several etcd clients send the token without a scheme.
_TOKEN: Final = re.compile(r"(?:bearer )?([A-Za-z0-9._~+/-]+=*)", re.IGNORECASE | re.ASCII)

_ANYONE: Final = Principal(None, EVERYTHING)
# Unlike `TOKEN_NEEDED`, this does not let a caller list the members.
_OPERATOR_NEEDED: Final = f"on the admin port, {TOKEN_NEEDED}"


class Callers:
    """Authenticates the requests of one listener."""

    def __init__(
        self,
        tokens: Tokens | None = None,
        *,
        is_admin_port: bool = False,
        allows_anonymous: bool = False,
        needs_certificate: bool = False,
        knows_users: Callable[[], bool] = lambda: True,
        token_ttl_seconds: float | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Set ``is_admin_port`` for the `--admin-addr` listener. ``clock`` returns Unix time.

        With ``needs_certificate``, TLS admits only clients that have a certificate.
        """
        self._tokens = tokens
        self._is_admin_port = is_admin_port
        self._allows_anonymous = allows_anonymous
        self._needs_certificate = needs_certificate
        self._knows_users = knows_users
        self._token_ttl_seconds = token_ttl_seconds
        self._clock = clock
        #: The users in this node's store. They may be out of date: see
        #: `raftkv.node.requests.authorization`.
        self.users = NO_USERS
        # Users by name, and by Authorization line with its expiry. Valid for `_cached_for`.
        self._cached_for = NO_USERS
        self._by_line: dict[str, tuple[Principal, float]] = {}
        self._by_name: dict[str, Principal] = {}
        self._peer_with_credentials: str | None = None
        #: Whether a request needs no token now. The index is whether its caller is local.
        self.is_open = (False, False)
        self._refresh()
        if tokens is not None:
            tokens.on_change.append(self._refresh)

    def set_users(self, users: Users) -> None:
        """Authenticate against ``users`` from now on."""
        self.users = users
        self._refresh()

    def set_stricter_peer(self, name: str | None) -> None:
        """Name a member that requires credentials, or None if there is none."""
        self._peer_with_credentials = name
        self._refresh()

    @property
    def anonymous(self) -> Anonymous:
        """Which callers the listener serves without credentials."""
        to_anyone, to_local = self.is_open
        if self._needs_certificate or not to_local:
            return Anonymous.NONE
        return Anonymous.ALL if to_anyone else Anonymous.LOCAL

    def refusal(self, *, is_local: bool) -> ApiProblem | None:
        """Return why a caller is refused although no credentials are configured, if it is."""
        if self.is_open[is_local] or self._needs_token(self.users):
            return None
        return self._why_closed()

    def _refresh(self) -> None:
        users = self.users
        self.is_open = self._is_open(users, is_local=False), self._is_open(users, is_local=True)

    def _is_open(self, users: Users, *, is_local: bool) -> bool:
        """The table in `raftkv.server.auth.closed` shows this decision."""
        if self._needs_token(users):
            return False
        if self._needs_certificate or self._allows_anonymous:
            return True
        if self._tokens is not None and self._tokens.rules.allows_anonymous:
            return True
        return is_local and self._stricter_peer() is None

    def _stricter_peer(self) -> str | None:
        # The operator gives all members the same file. One that gets it last must not stop.
        has_operator = self._tokens is not None and self._tokens.rules.operator is not None
        return None if has_operator else self._peer_with_credentials

    def _needs_token(self, users: Users) -> bool:
        tokens = self._tokens
        if users.auth_enabled or tokens is None:
            return users.auth_enabled
        return tokens.admin_auth_enabled if self._is_admin_port else tokens.auth_enabled

    def _why_closed(self) -> ApiProblem:
        if (peer := self._stricter_peer()) is not None:
            return lacks_credentials(peer)
        return NOT_LOCAL if self._knows_users() else USERS_UNKNOWN

    def attach(
        self, caller: Caller, lines: Sequence[str], common_name: str | None, *, is_local: bool
    ) -> None:
        """Give ``caller`` its credentials: Authorization ``lines`` and a certificate's name."""
        now = self._clock()
        caller.identify = partial(self.identify, lines, common_name, now, is_local=is_local)
        principal = caller.identify()
        caller.who, caller.user = principal.name, principal.user
        is_accepted = principal.problem is None
        caller.is_exempt = is_accepted and principal.name is not None and principal.user is None
        caller.is_allowed, caller.accesses = False, ()
        caller.checked_users = self.users if is_accepted else None

    def identify(
        self,
        lines: Sequence[str],
        common_name: str | None,
        arrived_at: float,
        users: Users | None = None,
        *,
        is_local: bool = False,
    ) -> Principal:
        """Return the sender's name and grants. ``users`` defaults to the node's current users.

        Expiry is checked at ``arrived_at`` only, so a stream outlives a user's token, as in etcd.
        """
        users = users or self.users
        if users is self._cached_for and len(lines) == 1 and lines[0] in self._by_line:
            user, expires_at = self._by_line[lines[0]]
            if arrived_at <= expires_at:
                return user
        if self._is_open(users, is_local=is_local):
            return _ANYONE
        principal = self._of_credentials(users, lines, common_name, arrived_at)
        if principal.problem is None or self._needs_token(users):
            return principal
        if principal.problem.kind.retryable:  # it may be the operator's token, with a new key
            return principal
        return Principal(principal.name, problem=self._why_closed())

    def _of_credentials(
        self, users: Users, lines: Sequence[str], common_name: str | None, arrived_at: float
    ) -> Principal:
        if not lines:
            if common_name is not None and (principal := self._of_certificate(users, common_name)):
                return principal
            if users.auth_enabled:
                return unauthenticated(USER_NEEDED)
            has_tokens = self._tokens is not None and self._tokens.auth_enabled
            return unauthenticated(TOKEN_NEEDED if has_tokens else _OPERATOR_NEEDED)
        match = _TOKEN.fullmatch(lines[0])
        if len(lines) > 1 or match is None or len(match[1]) > TOKEN_BYTES_MAX:
            return unauthenticated("Authorization must be given once, with one bearer token")
        token = match[1]
        if users.auth_enabled and (
            found := self._user_of_token(users, lines[0], token, arrived_at)
        ):
            return found
        if self._tokens is not None:
            return self._tokens.identify(token, is_admin_port=self._is_admin_port)
        return unauthenticated("the token is not valid", name_of_token(token))

    def issue_token(self, users: Users, name: str, proof: bytes) -> str:
        """Return a token for a user who has logged in."""
        issued_at = None if self._token_ttl_seconds is None else int(self._clock() * 1000)
        return issue_token(name, users.users[name], proof, issued_at)

    def _of_certificate(self, users: Users, common_name: str) -> Principal | None:
        """Prefer a grant in the access file, which does not depend on replicated state."""
        listed = None
        if self._tokens is not None and not self._is_admin_port:
            listed = self._tokens.identify_certificate(common_name)
        if users.auth_enabled and (listed is None or listed.problem is not None):
            return self._user(users, common_name)
        return listed

    def _user_of_token(self, users: Users, line: str, token: str, now: float) -> Principal | None:
        verified = verify_token(users, token)
        if verified is None:
            return self._user_of_jwt(users, token, now)
        user, ttl = self._user(users, verified.name), self._token_ttl_seconds
        issued_at = -inf if verified.issued_at_ms is None else verified.issued_at_ms / 1000
        expires_at = inf if ttl is None else issued_at + ttl
        if now > expires_at:
            return unauthenticated("the token has expired: log in again", user.name)
        self._by_line[line] = user, expires_at
        return user

    def _user_of_jwt(self, users: Users, token: str, now: float) -> Principal | None:
        jwts = None if self._tokens is None else self._tokens.user_jwts
        claims = None if jwts is None else jwts.claims_of(token)
        if claims is None:
            return None
        user = self._user(users, claims.username)
        if not claims.nbf <= now < claims.exp:
            return unauthenticated("the token has expired or is not valid yet", user.name)
        if claims.revision < users.revision:
            return unauthenticated(OLD_USERS_REVISION, user.name)
        return user

    def _user(self, users: Users, name: str) -> Principal:
        if users is not self._cached_for or len(self._by_line) + len(self._by_name) > _CACHED_MAX:
            self._cached_for, self._by_line, self._by_name = users, {}, {}
        if name not in self._by_name:
            self._by_name[name] = Principal(f"user {name}", grants_of(users, name), user=name)
        return self._by_name[name]
