"""Until credentials are configured, a member serves only its own machine. These are its refusals.

`Callers.identify` applies the rule. The callers that a member serves without credentials:

    it has credentials   it allows anonymous callers   a peer requires credentials   it serves
    yes                                                                              none
    no                   yes                                                         all
    no                   no                            yes                           none
    no                   no                            no                            local

Credentials are a token file, grants in the access file, enabled users, or required client
certificates. The tokens of the operator and its Jobs do not count, and work in every row.

A caller is local if both ends of its connection are loopback addresses, and its Host header, if it
has one, names this machine: a web page can make its own name resolve to 127.0.0.1. A proxy on
this machine can meet both conditions, so the request must also lack the headers that proxies add.
"""

from enum import StrEnum
from typing import Final

from raftkv.server.problems import CREDENTIALS_MISSING, LOCAL_ONLY, ApiProblem


class Anonymous(StrEnum):
    """Which callers a member serves without credentials."""

    NONE = "none"
    LOCAL = "local"
    ALL = "all"


PROXY_HEADERS: Final = ("forwarded", "via", "x-forwarded-for", "x-real-ip")

NOT_LOCAL: Final = ApiProblem(
    LOCAL_ONLY,
    "this member has no credentials, so it serves only requests to localhost from its own machine, "
    "without a proxy. To let others in, configure credentials (spec.access on Kubernetes, "
    "otherwise --auth-token-file or etcd users), or admit everyone (spec.allowAnonymous, or "
    "--allow-anonymous)",
)
#: The caller may be a user that a starting member has yet to learn of, so it should try another.
USERS_UNKNOWN: Final = ApiProblem(
    CREDENTIALS_MISSING,
    "this member is starting or has not joined a cluster, and knows no users yet, so it serves "
    "only requests to localhost from its own machine. Call it there, or start it with "
    "--auth-token-file or --allow-anonymous",
)


def lacks_credentials(peer: str) -> ApiProblem:
    """Return the refusal of a member that would otherwise be a way around those of ``peer``."""
    detail = (
        f"this member serves no client, because it has no credentials while {peer} requires them: "
        "restart it with the same --auth-token-file, --tls-ca or --access-file"
    )
    return ApiProblem(CREDENTIALS_MISSING, detail)
