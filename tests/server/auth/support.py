"""Helpers for the tests of authentication."""

import hashlib

from raftkv.server.auth.access import AccessRole, Caller, Grant
from raftkv.server.auth.access_file import AccessRules
from raftkv.server.auth.callers import Callers
from raftkv.server.auth.tokens import Tokens


def authenticate(tokens, lines, *, is_admin_port=False):
    """Return a function that gives the current grants of a request. Raise Refused as a listener."""
    caller = Caller()
    Callers(tokens, is_admin_port=is_admin_port).attach(caller, lines, None, is_local=True)
    caller.grants()
    return caller.grants


def authenticate_admin(tokens, lines):
    return authenticate(tokens, lines, is_admin_port=True)


def two_tokens() -> Tokens:
    """Return the tokens "all" and "some", which is limited to a prefix."""
    grants = {b"all": Grant(AccessRole.ADMIN), b"some": Grant(AccessRole.WRITE, b"a/")}
    tokens = Tokens(None)
    digests = {hashlib.sha256(token).digest(): (grant,) for token, grant in grants.items()}
    tokens.set_rules(AccessRules(needs_token=True, by_digest=digests))
    return tokens
