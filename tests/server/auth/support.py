"""Helpers for the tests of authentication."""

from raftkv.server.auth.access import Caller
from raftkv.server.auth.callers import Callers


def authenticate(tokens, lines, *, is_admin_port=False):
    """Return a function that gives the current grants of a request. Raise Refused as a listener."""
    caller = Caller()
    Callers(tokens, is_admin_port=is_admin_port).attach(caller, lines, None)
    caller.grants()
    return caller.grants


def authenticate_admin(tokens, lines):
    return authenticate(tokens, lines, is_admin_port=True)
