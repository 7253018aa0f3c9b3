"""Volume expansion on kind, whose storage class has none.

A volume of kind is a directory without a size limit, so only its claim must report the new size.
"""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tests.e2e.kubectl import CommandError, Kubectl

# The annotation by which a resizer finds its own claims.
PROVISIONER = "volume.kubernetes.io/storage-provisioner"
_LOCAL_PATH = "rancher.io/local-path"
_POLL_SECONDS = 2.0


@contextmanager
def expanding_volumes(kubectl: Kubectl) -> Iterator[None]:
    """Allow claims of the default class to grow, and complete their resizes."""
    kubectl("patch", "storageclass", "standard", "-p", '{"allowVolumeExpansion": true}')
    stopped = threading.Event()

    def run() -> None:
        while not stopped.wait(_POLL_SECONDS):
            with suppress(CommandError):  # a claim was deleted meanwhile, or the API server is away
                _resize_claims(kubectl)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def _resize_claims(kubectl: Kubectl) -> None:
    for claim in json.loads(kubectl.raw("GET", "/api/v1/persistentvolumeclaims"))["items"]:
        metadata, wanted = claim["metadata"], claim["spec"]["resources"]["requests"]
        is_ours = metadata.get("annotations", {}).get(PROVISIONER) == _LOCAL_PATH
        if (
            is_ours
            and claim["status"]["phase"] == "Bound"
            and claim["status"]["capacity"] != wanted
        ):
            target = ("pvc", metadata["name"], "-n", metadata["namespace"])
            change = json.dumps({"status": {"capacity": wanted}})
            kubectl("patch", *target, "--subresource=status", "--type=merge", "-p", change)
