"""Control the client pods, which send requests from inside the cluster.

A DaemonSet puts one on each machine. Single requests use one pod, and a load uses all of them.
"""

import json
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from tests.e2e.kubectl import E2EError, JsonObject, Kubectl, NotYetError, restricted_pod, wait_until
from tests.e2e.load import CONNECTIONS_MIN, RATE_OFFERED, Load
from tests.e2e.pods.client_pod import PORT, LoadResult
from tests.e2e.pods.workload import Settings

_ROOT = Path(__file__).parents[2]
_MODULES = (
    "tests/e2e/pods/client_pod.py",
    "tests/e2e/pods/workload.py",
    "tests/linearizability/history.py",
)
_NAME = "client"
_LABELS = {"app.kubernetes.io/name": "raftkv-e2e-client"}
_SELECTOR = ",".join(f"{name}={value}" for name, value in _LABELS.items())
_CONNECTIONS_PER_POD_MIN = 8
_CLIENTS_PER_POD = 100  # client IDs reserved per pod


@dataclass(frozen=True, slots=True)
class Response:
    """A response with lower-case header names. Status 0 is a failure, described in the body."""

    status: int
    headers: Mapping[str, str]
    body: str

    def json(self) -> Any:
        return json.loads(self.body)


class Client:
    """The client pods."""

    def __init__(self, kubectl: Kubectl, namespace: str, image: str) -> None:
        self._kubectl = kubectl
        self._namespace = namespace
        self._image = image
        self._pods: dict[str, str] = {}  # by machine
        self._loading: list[str] = []  # the pods that generate the current load
        self._connections = 0
        self._credentials: dict[str, str] = {}

    def start(self) -> None:
        """Create the pods and wait until they respond."""
        self._kubectl.apply(*_objects(self._namespace, self._image))
        self._pods = wait_until("the client pods run", self._require_ready, seconds=90)

    def log_in(self, *, ca: str, token: str) -> None:
        """Trust ``ca`` and send ``token`` in all requests to https URLs."""
        self._credentials = {"ca": ca, "token": token}

    def _credentials_for(self, url: str) -> JsonObject:
        return self._credentials if url.startswith("https:") else {}

    def _require_ready(self) -> dict[str, str]:
        status = self._kubectl.get("daemonset", _NAME, "-n", self._namespace).get("status", {})
        expected = status.get("desiredNumberScheduled", 0)
        pods = self._kubectl.items("pods", "-n", self._namespace, "-l", _SELECTOR)
        ready = {
            pod["spec"]["nodeName"]: pod["metadata"]["name"]
            for pod in pods
            if all(item["ready"] for item in pod["status"].get("containerStatuses", [{"ready": 0}]))
        }
        if not expected or len(ready) != expected or len(pods) != expected:
            raise NotYetError(f"{len(ready)} of {expected}")
        return ready

    @property
    def machines(self) -> list[str]:
        """Return the machines that have a client. The first one sends single requests."""
        return list(self._pods)

    def stay_away_from(self, machine: str) -> None:
        """Stop sending single requests from this machine."""
        self._pods[machine] = self._pods.pop(machine)

    def wait_back(self) -> None:
        """Wait until all client pods respond again."""
        pods = wait_until("the client pods run", self._require_ready, seconds=120)
        self._pods = {machine: pods[machine] for machine in self._pods if machine in pods} | pods

    def request(
        self,
        method: str,
        url: str,
        body: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        timeout_seconds: float = 10,
        pod: str | None = None,
    ) -> Response:
        """Send one request from ``pod``, or from the first machine's client pod."""
        asked = {
            "method": method,
            "url": url,
            "body": body,
            "headers": dict(headers or {}),
            "timeout_seconds": timeout_seconds,
            **self._credentials_for(url),
        }
        return Response(**json.loads(self._post(pod or self._home, "request", asked)))

    @property
    def _home(self) -> str:
        return next(iter(self._pods.values()))

    @property
    def namespace(self) -> str:
        return self._namespace

    def start_load(
        self,
        endpoint: str,
        prefix: str,
        *,
        is_patient: bool = False,
        is_silence_a_break: bool = False,
        without: Collection[str] = (),
        rate: float = RATE_OFFERED,
        groups: int = 1,
    ) -> None:
        """Start a load on all machines but ``without``; wait until writes are acknowledged."""
        pods = [pod for machine, pod in self._pods.items() if machine not in without]
        # The Service is unreachable from a machine whose proxy rules are not updated yet.
        for pod in pods:
            what = f"{pod} reaches {endpoint}"
            wait_until(what, partial(self._require_reachable, pod, endpoint), seconds=10)
        clocks = self._in_parallel(pods, "clock")
        is_one_clock = len(set(clocks)) == 1
        connections = groups * max(_CONNECTIONS_PER_POD_MIN, -(-CONNECTIONS_MIN // len(pods)))
        self._loading, self._connections = pods, connections * len(pods)

        def begin(number: int) -> None:
            settings = Settings(
                endpoint,
                prefix if is_one_clock else f"{prefix}/{number}",
                connections=connections,
                groups=groups,
                operations_per_second=rate / len(pods),
                first_client=number * _CLIENTS_PER_POD,
                is_patient=is_patient,
                is_silence_a_break=is_silence_a_break,
                **self._credentials_for(endpoint),
            )
            self._post(pods[number], "load", asdict(settings))

        with ThreadPoolExecutor() as pool:
            list(pool.map(begin, range(len(pods))))
        self.wait_for_writes(20)

    def _require_reachable(self, pod: str, endpoint: str) -> None:
        response = self.request("GET", f"{endpoint}/livez", timeout_seconds=2, pod=pod)
        if not response.status:
            raise NotYetError(response.body)

    def mark_load(self) -> None:
        """Record a marker in the running load."""
        for pod in self._loading:
            self._post(pod, "load/mark", {})

    def wait_for_writes(self, count: int, seconds: float = 30) -> None:
        """Wait until ``count`` more writes of the load were acknowledged."""
        goal = self.acknowledged_count() + count

        def require_writes() -> None:
            progress = self._progress()
            if progress["acknowledged"] < goal:
                missing = goal - progress["acknowledged"]
                raise NotYetError(f"{missing} are missing; failures so far: {progress['failures']}")

        wait_until(f"{count} acknowledged writes", require_writes, seconds=seconds)

    def stop_load(self) -> Load:
        """Stop the load and return its results. Raise E2EError if a key is unreadable."""
        with ThreadPoolExecutor() as pool:
            texts = list(pool.map(lambda pod: self._post(pod, "load/stop", {}), self._loading))
        results = [msgspec.json.decode(text, type=LoadResult) for text in texts]
        for result in results:
            if not result.is_read_back:
                raise E2EError(f"the keys could not be read after the load: {result.failures}")
        return Load(results, self._connections)

    def acknowledged_count(self) -> int:
        return int(self._progress()["acknowledged"])

    def _progress(self) -> JsonObject:
        parts = [json.loads(text) for text in self._in_parallel(self._loading, "load")]
        return {
            "acknowledged": sum(part["acknowledged"] for part in parts),
            "failures": [part["failures"] for part in parts if part["failures"]],
        }

    def _in_parallel(self, pods: list[str], path: str) -> list[str]:
        def fetch(pod: str) -> str:
            return self._kubectl.raw("GET", self._path(pod, path))

        with ThreadPoolExecutor() as pool:
            return list(pool.map(fetch, pods))

    def _post(self, pod: str, path: str, value: JsonObject) -> str:
        return self._kubectl.raw("POST", self._path(pod, path), json.dumps(value))

    def _path(self, pod: str, path: str) -> str:
        where = f"http:{pod}:{PORT}"
        return f"/api/v1/namespaces/{self._namespace}/pods/{where}/proxy/{path}"


def _objects(namespace: str, image: str) -> tuple[JsonObject, JsonObject]:
    """Build the DaemonSet, which meets `restricted`, and the ConfigMap with its code."""
    keys = {path.replace("/", "."): path for path in _MODULES}
    code = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": _NAME, "namespace": namespace},
        "data": {key: (_ROOT / path).read_text() for key, path in keys.items()},
    }
    files = [{"key": key, "path": path} for key, path in keys.items()]
    spec = restricted_pod(
        "client",
        image,
        command=["python3", "-m", "tests.e2e.pods.client_pod"],
        workingDir="/code",
        readinessProbe={"httpGet": {"path": "/healthz", "port": PORT}, "periodSeconds": 1},
        volumeMounts=[{"name": "code", "mountPath": "/code"}],
    )
    spec["volumes"] = [{"name": "code", "configMap": {"name": _NAME, "items": files}}]
    daemon_set = {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": _NAME, "namespace": namespace},
        "spec": {
            "selector": {"matchLabels": _LABELS},
            "template": {"metadata": {"labels": _LABELS}, "spec": spec},
        },
    }
    return code, daemon_set
