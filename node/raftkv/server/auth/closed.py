"""Until credentials are configured, a member serves only its own machine. These are its refusals.

`Callers.identify` applies the rule. Whom a member serves without credentials:

    it has credentials   it allows anonymous callers   a peer requires credentials   it serves
    yes                                                                              nobody
    no                   yes                                                         anyone
    no                   no                            yes                           nobody
    no                   no                            no                            local callers

Credentials are a token file, grants in the access file, enabled users, or required client
certificates. The tokens of the operator and its Jobs do not count, and work in every row.

A caller is local if both ends of its connection are loopback addresses, and its Host header, if it
has one, names this machine: a web page can make its own name resolve to 127.0.0.1.
"""

from enum import StrEnum
from typing import Final

from raftkv.server.problems import CREDENTIALS_MISSING, LOCAL_ONLY, ApiProblem


class Anonymous(StrEnum):
    """Whom a member serves without credentials."""

    NOBODY = "nobody"
    LOCAL = "local"
    ANYONE = "anyone"


_ADVICE: Final = (
    "so it serves only requests to localhost from its own machine. To let others in, configure "
    "credentials (spec.access on Kubernetes, otherwise --auth-token-file or etcd users), or admit "
    "everyone (spec.allowAnonymous, or --allow-anonymous)"
)
NOT_LOCAL: Final = ApiProblem(LOCAL_ONLY, f"this member has no credentials, {_ADVICE}")
#: The caller may be a user that a starting member has yet to learn of, so it should try another.
USERS_UNKNOWN: Final = ApiProblem(
    CREDENTIALS_MISSING, f"this member does not know its cluster's users yet, {_ADVICE}"
)


def lacks_credentials(peer: str) -> ApiProblem:
    """Return the refusal of a member that would otherwise be a way around those of ``peer``."""
    detail = (
        f"this member serves no client, because it has no credentials while {peer} requires them: "
        "restart it with the same --auth-token-file, --tls-ca or --access-file"
    )
    return ApiProblem(CREDENTIALS_MISSING, detail)
