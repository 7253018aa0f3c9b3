"""A kubeconfig with an exec login plugin, as most clouds use."""

import json
from pathlib import Path

from tests.support.certificates import Authority

# `cat` is the plugin: it prints the credentials that the test put into a file.
_API_VERSION = "client.authentication.k8s.io/v1"


class Kubeconfig:
    """The file, and the token that its plugin hands out."""

    def __init__(self, directory: Path, server: str, ca: Authority, **cluster: str) -> None:
        self.path = directory / "kubeconfig"
        self._credentials = directory / "credentials.json"
        plugin = {
            "apiVersion": _API_VERSION,
            "command": "cat",
            "args": [str(self._credentials)],
            "interactiveMode": "Never",
        }
        place = {"server": server, "certificate-authority": str(ca.cert), **cluster}
        content = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "fake", "cluster": place}],
            "users": [{"name": "test", "user": {"exec": plugin}}],
            "contexts": [{"name": "test", "context": {"cluster": "fake", "user": "test"}}],
            "current-context": "test",
        }
        self.path.write_text(json.dumps(content))

    def hand_out(self, token: str) -> None:
        """Set the token that the plugin returns."""
        credential = {
            "apiVersion": _API_VERSION,
            "kind": "ExecCredential",
            "status": {"token": token},
        }
        self._credentials.write_text(json.dumps(credential))
