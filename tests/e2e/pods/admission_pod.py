"""A mutating webhook that imitates common platforms.

`/rewrite` changes image names and adds fields, like a registry mirror or GKE Autopilot.
`/assign-users` enforces and assigns a namespace's user ID range, like OpenShift.
"""

import base64
import json
import ssl
from typing import Any

from aiohttp import web

PORT = 8443
CERTIFICATE_FOLDER = "/certificate"
USERS = range(1_000_680_000, 1_000_690_000)
MIRROR = "docker.io/library/"  # an alias for the same image
_TOLERATION = {"key": "platform.example/added", "operator": "Exists"}
_VARIABLE = {"name": "ADDED_BY", "value": "the platform"}
_LIMITS = {"ephemeral-storage": "1Gi"}

Json = dict[str, Any]


def rewrite(item: Json) -> str | None:
    """Mutate a pod or StatefulSet template. Return the reason if it is rejected."""
    pod = item["spec"]["template"]["spec"] if "template" in item["spec"] else item["spec"]
    if _TOLERATION not in pod.setdefault("tolerations", []):
        pod["tolerations"].append(_TOLERATION)
    for container in pod["containers"]:
        if "/" not in container["image"]:
            container["image"] = MIRROR + container["image"]
        if _VARIABLE not in container.setdefault("env", []):
            container["env"].append(_VARIABLE)
        resources = container.setdefault("resources", {})
        resources["limits"] = {**resources.get("limits", {}), **_LIMITS}
    return None


def assign_users(item: Json) -> str | None:
    """Assign a user, or return the reason for rejecting one outside the range."""
    if "containers" not in item["spec"]:
        return None  # StatefulSet templates are not checked
    pod = item["spec"].setdefault("securityContext", {})
    named = {f".spec.securityContext.{name}": pod.get(name) for name in ("runAsUser", "fsGroup")}
    for container in item["spec"]["containers"]:
        context = container.setdefault("securityContext", {})
        named[f".containers[{container['name']}].runAsUser"] = context.get("runAsUser")
        context.setdefault("runAsUser", USERS.start)
    for where, user in named.items():
        if user is not None and user not in USERS:
            return (
                "unable to validate against any security context constraint: provider "
                f"restricted-v2: {where}: Invalid value: {user}: must be in the ranges: "
                f"[{USERS.start}, {USERS.stop - 1}]"
            )
    pod.setdefault("fsGroup", USERS.start)
    return None


async def _answer(request: web.Request) -> web.Response:
    asked = (await request.json())["request"]
    item = asked["object"]
    refusal = {"/rewrite": rewrite, "/assign-users": assign_users}[request.path](item)
    response: Json = {"uid": asked["uid"], "allowed": refusal is None}
    if refusal is None:
        patch = json.dumps([{"op": "replace", "path": "/spec", "value": item["spec"]}])
        response |= {"patchType": "JSONPatch", "patch": base64.b64encode(patch.encode()).decode()}
    else:
        response["status"] = {"message": refusal, "code": 403}
    return web.json_response(
        {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}
    )


async def _say_alive(_: web.Request) -> web.Response:
    return web.Response()


def main() -> None:
    app = web.Application(client_max_size=8 << 20)
    app.router.add_get("/healthz", _say_alive)
    for path in ("/rewrite", "/assign-users"):
        app.router.add_post(path, _answer)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(f"{CERTIFICATE_FOLDER}/tls.crt", f"{CERTIFICATE_FOLDER}/tls.key")
    web.run_app(app, port=PORT, ssl_context=context)


if __name__ == "__main__":
    main()
