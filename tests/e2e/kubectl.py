"""A kubectl wrapper and polling helpers. Every call has a timeout."""

import json
import os
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.e2e.api_proxy import ApiProxy, path_of
from tests.support.timing import time_limit

JsonObject = dict[str, Any]


class E2EError(Exception):
    """A scenario failed. The message states what was expected and what was observed."""


class CommandError(E2EError):
    """A command failed."""

    def __init__(self, argv: Sequence[str], stderr: str) -> None:
        super().__init__(f"{' '.join(argv)}\n  {stderr.strip()}")
        self.stderr = stderr


class NotYetError(Exception):
    """Raised by a `wait_until` probe to describe the unmet condition."""


# A pod that requests no CPU gets almost none while the scenarios keep the machine busy.
HELPER_RESOURCES: JsonObject = {"requests": {"cpu": "100m"}}


def restricted_pod(name: str, image: str, **container: Any) -> JsonObject:
    """Return a single-container pod spec that meets the `restricted` Pod Security standard."""
    return {
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 65532,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [
            {
                "name": name,
                "image": image,
                "imagePullPolicy": "IfNotPresent",
                "securityContext": {
                    "allowPrivilegeEscalation": False,
                    "capabilities": {"drop": ["ALL"]},
                },
                **container,
            }
        ],
    }


def wait_until[T](
    what: str, probe: Callable[[], T], *, seconds: float, interval_seconds: float = 0.5
) -> T:
    """Poll ``probe`` until it stops raising `NotYetError`, and return its result.

    Failed commands are retried too, because the API server may be briefly unavailable. Raises
    E2EError with the last reason after ``seconds``.
    """
    seconds = time_limit(seconds)
    deadline = time.monotonic() + seconds
    while True:
        try:
            return probe()
        except (NotYetError, CommandError) as reason:
            if time.monotonic() > deadline:
                raise E2EError(f"{what}: not within {seconds:g} s: {reason}") from None
        time.sleep(interval_seconds)  # noqa: TID251 - a poll of a real cluster, with a deadline


def timeout_flag(seconds: float) -> str:
    """Return the flag that limits a wait of kubectl or helm."""
    return f"--timeout={time_limit(seconds):g}s"


def hold(seconds: float) -> None:
    """Wait for a fixed time: the length of an outage, or to show that nothing happens."""
    time.sleep(seconds)  # noqa: TID251 - a deliberate fixed wait


def run_command(
    *argv: str,
    environment: Mapping[str, str] | None = None,
    stdin: str = "",
    seconds: float = 60,
    cwd: Path | None = None,
) -> str:
    """Return a command's output. Raise CommandError if it fails, is missing or times out."""
    seconds = time_limit(seconds)
    try:
        finished = subprocess.run(
            argv,
            input=stdin,
            env={**os.environ, **(environment or {})},
            cwd=cwd,
            capture_output=True,
            text=True,
            check=False,
            timeout=seconds,
        )
    except subprocess.TimeoutExpired:
        raise CommandError(argv, f"took longer than {seconds:g} s") from None
    except FileNotFoundError:
        raise CommandError(argv, f"{argv[0]} is not on the PATH") from None
    if finished.returncode:
        raise CommandError(argv, finished.stderr or finished.stdout)
    return finished.stdout


class Kubectl:
    """Runs kubectl with a fixed kubeconfig and returns its output."""

    def __init__(self, kubeconfig: str) -> None:
        self.environment = {"KUBECONFIG": kubeconfig}
        self._proxy = ApiProxy({**os.environ, **self.environment})

    def __call__(self, *args: str, stdin: str = "", seconds: float = 60) -> str:
        return run_command(
            "kubectl", *args, environment=self.environment, stdin=stdin, seconds=seconds
        )

    def get(self, *args: str) -> JsonObject:
        """Return one object, or a list if ``args`` name none. Raise CommandError on failure."""
        path = path_of(args)
        text = self("get", *args, "-o", "json") if path is None else self.raw("GET", path)
        found: JsonObject = json.loads(text)
        return found

    def raw(self, method: str, path: str, body: str = "", *, seconds: float = 60) -> str:
        """Request ``path`` through the proxy. Raise CommandError on failure."""
        try:
            status, text = self._proxy.ask(method, path, body, seconds=time_limit(seconds))
        except OSError as error:
            raise CommandError((method, path), repr(error)) from None
        if status >= 400:
            reason = f"{'NotFound: ' if status == 404 else ''}{status}: {text}"
            raise CommandError((method, path), reason)
        return text

    def find(self, *args: str) -> JsonObject | None:
        """Return the object, or None if it does not exist."""
        path = path_of(args)
        if path is None:
            text = self("get", *args, "-o", "json", "--ignore-not-found")
            return json.loads(text) if text.strip() else None
        try:
            found: JsonObject = json.loads(self.raw("GET", path))
        except CommandError as error:
            if error.stderr.startswith("NotFound"):
                return None
            raise
        return found

    def items(self, *args: str) -> list[JsonObject]:
        """Return the items of a list request."""
        items: list[JsonObject] = self.get(*args)["items"]
        return items

    def apply(self, *objects: JsonObject) -> None:
        """Create or update objects with `kubectl apply`."""
        stdin = json.dumps({"apiVersion": "v1", "kind": "List", "items": list(objects)})
        self("apply", "-f", "-", stdin=stdin)

    def delete(self, *args: str, seconds: float = 60) -> None:
        """Delete objects and wait. Raise CommandError if they still exist after ``seconds``."""
        self("delete", *args, "--ignore-not-found", timeout_flag(seconds), seconds=seconds + 10)

    def patch(self, kind: str, name: str, namespace: str, change: JsonObject) -> None:
        """Send a merge patch for an object of a kind that the proxy knows."""
        path = path_of((kind, name, "-n", namespace))
        assert path is not None, kind
        self.raw("PATCH", f"{path}?fieldManager=kubectl-patch", json.dumps(change))
