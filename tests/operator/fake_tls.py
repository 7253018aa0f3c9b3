"""Simulates how nodes use their mounted CA and access file.

Raises AssertionError whenever two pods could not communicate, because of a skipped step or an
untrusted CA.
"""

import hashlib
import json
from itertools import permutations

from raftkv_operator.model import names
from raftkv_operator.model.errors import NodeError, NodeRefusedError
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.observed import Anonymous, NodeTls
from raftkv_operator.model.status import CaRecord
from raftkv_operator.nodes.client import Channel
from raftkv_operator.nodes.credentials import claims_of
from raftkv_operator.planner.encryption import fingerprint
from tests.operator.fake_kubernetes import FakeKubernetes

UNSUPPORTED_IMAGE = "raftkv:unsupported"  # its nodes serve everyone unless there are grants


class Process:
    """A node process: the CA that it started with, and its current access file."""

    def __init__(self, pod: JsonObject, issuer: str | None) -> None:
        self.uid = pod["metadata"]["uid"]
        self.issuer = issuer  # fingerprint; None without a CA
        self.is_unsupported = pod["spec"]["containers"][0]["image"] == UNSUPPORTED_IMAGE
        self.access: JsonObject = {}
        self.access_sha256: str | None = None
        self.prompted: str | None = None  # the pod annotation at the last update of the file

    @property
    def step(self) -> int:
        return int(self.access["tls"]["step"]) if self.access else 0

    @property
    def trusts(self) -> tuple[str, ...]:
        end = "-----END CERTIFICATE-----\n"
        parts = self.access.get("authorities", "").split(end)[:-1]
        records = (CaRecord(secret="", certificate=part + end, at="") for part in parts)
        return tuple(map(fingerprint, records))

    def can_connect_to(self, other: Process) -> bool:
        """Return whether a connection to ``other`` succeeds."""
        if self.step < 2:
            return other.step < 3
        return other.step > 0 and self.issuer in other.trusts and other.issuer in self.trusts


class FakeTls:
    """The processes of the cluster `demo` and the links between them."""

    def __init__(self, kubernetes: FakeKubernetes) -> None:
        self._kubernetes = kubernetes
        self.deaf: set[str] = set()  # pods whose access file is not updated
        self.plain_clients = 0
        self.is_lazy = False  # kubelets update the access file only when a pod changes
        self.has_users = False  # `auth enable` was run
        self._processes: dict[str, Process] = {}
        self._away: set[str] = set()
        self._links: dict[tuple[str, str], bool] = {}  # by uids: whether it is TLS

    # ---- what the world does ----------------------------------------------------------------

    def run(self, away: set[str]) -> set[str]:
        """Start nodes, update access files and connect. Return the UIDs of pods that cannot start.

        A pod that was ``away`` returns with its previous access file.
        """
        deaf = self.deaf | self._away | away
        self._away = set(away)
        stuck: set[str] = set()
        pods = {
            pod["metadata"]["name"]: pod
            for pod in self._kubernetes.of("pods")
            if names.ordinal_of("demo", pod["metadata"]["name"]) is not None
        }
        self._processes = {name: item for name, item in self._processes.items() if name in pods}
        for name, pod in pods.items():
            process = self._processes.get(name)
            is_new = process is None or process.uid != pod["metadata"]["uid"]
            if is_new and not self._can_mount(pod):
                stuck.add(pod["metadata"]["uid"])
                self._processes.pop(name, None)
                continue
            if process is None or is_new:
                process = self._processes[name] = Process(pod, self._issuer(pod))
            self._update_file(process, pod, is_new=is_new, is_deaf=name in deaf)
        alive = [item for name, item in self._processes.items() if name not in away]
        links: dict[tuple[str, str], bool] = {}
        for one, other in permutations(alive, 2):
            pair = (one.uid, other.uid)
            assert one.can_connect_to(other), f"steps {one.step} and {other.step} cannot talk"
            links[pair] = self._links.get(pair, one.step >= 2)
        self._links = links
        return stuck

    def _can_mount(self, pod: JsonObject) -> bool:
        """Return whether all Secrets exist. Otherwise the pod stays in ContainerCreating."""
        for volume in pod["spec"].get("volumes") or ():
            secret = volume.get("secret")
            if secret and self._kubernetes.get("secrets", secret["secretName"]) is None:
                waiting = {"state": {"waiting": {"reason": "ContainerCreating"}}}
                if "containerStatuses" not in pod["status"]:
                    pod["status"]["containerStatuses"] = [waiting]
                    self._kubernetes.put("pods", pod, is_spec_changed=False)
                return False
        return True

    def _issuer(self, pod: JsonObject) -> str | None:
        container = pod["spec"]["containers"][0]
        env = {item["name"]: item.get("value") for item in container["env"]}
        if "RAFTKV_AUTHORITY" not in env:
            return None
        (volume,) = [item for item in pod["spec"]["volumes"] if item["name"] == "authority"]
        secret = self._kubernetes.get("secrets", volume["secret"]["secretName"])
        assert secret is not None
        record = CaRecord(secret="", certificate=secret["stringData"]["ca.crt"], at="")
        return fingerprint(record)

    def _update_file(
        self, process: Process, pod: JsonObject, *, is_new: bool, is_deaf: bool
    ) -> None:
        prompted = pod["metadata"].get("annotations", {}).get(names.ANNOTATION_ACCESS_HASH)
        is_due = not is_deaf and (not self.is_lazy or prompted != process.prompted)
        volumes = [item for item in pod["spec"].get("volumes", ()) if item["name"] == "access"]
        if not volumes or not (is_new or is_due):
            return
        source = volumes[0]["projected"]["sources"][0] if "projected" in volumes[0] else volumes[0]
        config_map = self._kubernetes.get("configmaps", source["configMap"]["name"])
        assert config_map is not None
        text = config_map["data"]["access.json"]
        process.access, process.prompted = json.loads(text), prompted
        process.access_sha256 = hashlib.sha256(text.encode()).hexdigest()
        assert process.issuer is not None or process.step == 0, "TLS needs a CA"

    # ---- what nodes do ----------------------------------------------------------------------

    def status_of(self, pod: str) -> NodeTls | None:
        """Return `tls` of the node's status."""
        process = self._processes.get(pod)
        if process is None or process.issuer is None:
            return None
        return NodeTls(
            step=process.step,
            authorities=process.trusts,
            issued_by=process.issuer,
            plain_links=sum(
                not is_tls for pair, is_tls in self._links.items() if process.uid in pair
            ),
            plain_clients=self.plain_clients,
            access_sha256=process.access_sha256,
        )

    def release_of(self, pod: str) -> dict:
        """Return the fields of the node's status that depend on its release."""
        process = self._processes.get(pod)
        if process and process.is_unsupported:
            return {"version": "1.0.0"}
        return {"version": "2.0.0", "anonymous": self._serves(process)}

    def served(self) -> set[Anonymous]:
        """Return which callers the running nodes really serve without credentials."""
        return set(map(self._serves, self._processes.values()))

    def _serves(self, process: Process | None) -> Anonymous:
        access = {} if process is None else process.access
        if self.has_users or access.get("grants") is not None:
            return Anonymous.NONE
        is_open = access.get("allow_anonymous") or (process and process.is_unsupported)
        return Anonymous.ALL if is_open else Anonymous.LOCAL

    def accept(self, pod: str, channel: Channel | None) -> None:
        """Accept or reject a request of the operator on the admin port."""
        process = self._processes.get(pod)
        if process is not None and self._serves(process) is not Anonymous.ALL:
            self._check_token(process.access, channel and channel.token)
        if channel is not None and channel.context is None:
            channel = None
        if process is None or process.issuer is None:
            if channel is not None:
                raise NodeError("answered without TLS")
            return
        if channel is None:
            if process.step == 3:
                raise NodeError("takes TLS alone")
            return
        assert process.step > 0
        if process.step == 3:  # even if the client port is open
            self._check_token(process.access, channel.token)

    @staticmethod
    def _check_token(access: JsonObject, token: str | None) -> None:
        if token is None or "tokens" not in access:
            raise NodeRefusedError("a token is needed", status=401)
        claims, key = claims_of(token), token.rpartition(".")[2]
        keys = [item["kid"] for item in access["tokens"]["jwks"]["keys"]]
        if key not in keys:
            raise NodeRefusedError("the key is not known yet", status=503)
        assert claims["aud"] == [access["tokens"]["audience"]]
        assert claims["iss"] == access["tokens"]["issuer"]
        if claims["sub"] != access["operator"]:
            raise NodeRefusedError("not the operator", status=403)
