"""Advice for a member that has started at another peer address than its cluster lists."""

import shlex
from collections.abc import Sequence

from raftkv.raft.messages import NodeId
from raftkv.server.config.settings import ServerSettings


def advice_after_move(
    settings: ServerSettings, member_id: NodeId, other_client_urls: Sequence[str]
) -> str:
    """Return the commands that make the cluster use the address in ``settings``."""
    endpoints = ",".join(other_client_urls)
    if settings.flags.admin_addr is not None:
        # The others then probably accept changes only on their admin ports, which are not listed.
        endpoints = "ADMIN_ADDR_OF_ANOTHER_MEMBER"
    # Members ignore the URL's scheme, so `http` works with TLS too.
    peer_url = f"http://{settings.advertise_peer}"
    update = ("member", "update", f"{member_id:016x}", f"--peer-urls={peer_url}")
    update_command = shlex.join(("etcdctl", f"--endpoints={endpoints}", *update))
    data = str(settings.flags.data.absolute())
    new_cluster_command = shlex.join(("raftkv", "new-cluster", "--data", data))
    return (
        "A copy of a member's disk cannot be used. If the member itself has moved, update its "
        f"address with `{update_command}`. If all members have moved, or too many to leave a "
        f"majority, choose the one with the latest log, and run `{new_cluster_command}` there. "
        "See docs/standalone.md#change-a-members-address"
    )
