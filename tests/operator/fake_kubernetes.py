"""An in-memory Kubernetes API server, served over HTTP.

Unlike kmock 0.8, it implements what the operator's safety depends on: server-side apply,
resourceVersion and UID preconditions, the status subresource and watches. Tests run its controllers
explicitly.
"""

import asyncio
import base64
import copy
import json
import re
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import reduce
from typing import Any

import msgspec
from aiohttp import web

from raftkv_operator.model import names
from raftkv_operator.model.objects import JsonObject, ResourceKind
from raftkv_operator.model.pod_status import is_ready
from raftkv_operator.resources import (
    CLAIM,
    ENDPOINT_SLICE,
    EVENT,
    JOB,
    OWNED_KINDS,
    POD,
    POD_MONITOR,
    SECRET,
)
from tests.support.timing import time_limit

LEASE = ResourceKind("coordination.k8s.io/v1", "Lease", "leases")
MACHINE = ResourceKind("v1", "Node", "nodes")
VOLUME = ResourceKind("v1", "PersistentVolume", "persistentvolumes")
KINDS = (*OWNED_KINDS, JOB, POD, CLAIM, MACHINE, VOLUME,
         ENDPOINT_SLICE, EVENT, LEASE, SECRET, names.CLUSTER_KIND)  # fmt: skip
HOSTNAME = "kubernetes.io/hostname"
ISSUER = "https://kubernetes.default.svc.cluster.local"

Key = tuple[str, str, str]  # plural, namespace, name


class RefusedError(Exception):
    """An error response. ``field`` names the invalid field, if any."""

    def __init__(self, code: int, reason: str, message: str, *, field: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.reason = reason
        self.details = {"causes": [{"message": message, "field": field}]} if field else {}


class FakeKubernetes:
    """The stored objects, their history and the request log."""

    def __init__(self) -> None:
        self.objects: dict[Key, JsonObject] = {}
        self.history: list[tuple[int, str, str, JsonObject]] = []  # version, plural, type, object
        self.requests: list[str] = []  # "METHOD plural/name", writes only
        self.rejections: dict[str, RefusedError] = {}  # keyed like `requests`
        self.absent = {POD_MONITOR.plural}  # kinds whose CRD is not installed
        self.was_asked_for_absent = asyncio.Event()
        self.pod_network = "10.0.0."
        self.stuck_slices: set[str] = set()  # Services whose slices are not updated
        self.on_claim_gone: Callable[[str], None] = lambda _pod: None
        self.refused_pods: dict[str, str] = {}  # rejection messages, by pod name
        self.broken_classes: set[str] = set()  # storage classes that provision nothing
        self.fixed_classes: set[str] = set()  # storage classes that cannot expand
        self.default_class: str | None = None
        self.stuck_volumes: set[str] = set()  # claims that are never resized
        self.webhook: Callable[[JsonObject], None] = lambda _item: None  # may mutate or refuse
        self.policy: RefusedError | None = None  # refuses new StatefulSets, but no change of one
        self.signing_key = "k1"  # signs new tokens
        self.published_keys = ["k1"]
        self.now = lambda: datetime.now(UTC)
        self._version = 0
        self._changed = asyncio.Event()
        self._asked = asyncio.Event()

    # ---- what tests do ----------------------------------------------------------------------

    def get(self, plural: str, name: str, namespace: str = "default") -> JsonObject | None:
        """The object as it is stored, or None."""
        return self.objects.get((plural, namespace, name))

    def of(self, plural: str) -> list[JsonObject]:
        """All objects of a kind."""
        return [item for (kind, _, _), item in sorted(self.objects.items()) if kind == plural]

    def listed(self, kind: ResourceKind, namespace: str, selector: str) -> list[JsonObject]:
        """Return copies of the matching objects."""
        found = [item for item in self.of(kind.plural) if _matches(item, namespace, selector)]
        return msgspec.json.decode(msgspec.json.encode(found))  # far quicker than deepcopy

    def put(self, plural: str, item: JsonObject, *, is_spec_changed: bool = True) -> JsonObject:
        """Store ``item`` unconditionally and return the stored copy."""
        metadata = item["metadata"]
        key = (plural, metadata["namespace"], metadata["name"])
        before = self.objects.get(key)
        stored = copy.deepcopy(item)
        stored["metadata"].setdefault("uid", str(uuid.uuid4()))
        if plural in (CLAIM.plural, names.CLUSTER_KIND.plural):
            stored["metadata"].setdefault("creationTimestamp", f"{self.now():%Y-%m-%dT%H:%M:%SZ}")
        self._version += 1
        stored["metadata"]["resourceVersion"] = str(self._version)
        if is_spec_changed:
            generation = before["metadata"].get("generation", 0) if before else 0
            stored["metadata"]["generation"] = generation + 1
        self.objects[key] = stored
        self._notify(plural, "MODIFIED" if before else "ADDED", stored)
        return stored

    def put_machine(
        self, name: str, labels=None, *, is_up=True, since=None, cpu="8", **spec: Any
    ) -> None:
        """Store a Node. Nothing watches those, so they have no history."""
        labels = {HOSTNAME: name, **(labels or {})}
        ready = {
            "type": "Ready",
            "status": "True" if is_up else "Unknown",
            "lastTransitionTime": since,
        }
        self.objects["nodes", "", name] = {
            "metadata": {"name": name, "namespace": "", "labels": labels},
            "spec": spec,
            "status": {"conditions": [ready], "allocatable": {"cpu": cpu}},
        }

    def put_volume(self, pod: str, labels: dict[str, str]) -> None:
        """Store the pod's PersistentVolume, which the machines with these labels can mount."""
        wanted = [{"key": key, "operator": "In", "values": [text]} for key, text in labels.items()]
        affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": wanted}]}}
        self.objects["persistentvolumes", "", f"pv-data-{pod}"] = {
            "metadata": {"name": f"pv-data-{pod}", "namespace": ""},
            "spec": {"nodeAffinity": affinity} if labels else {},
        }

    def remove(self, plural: str, name: str, namespace: str = "default") -> None:
        """Remove an object, and with it what it owns, as garbage collection does."""
        item = self.objects.pop((plural, namespace, name))
        self._version += 1
        self._notify(plural, "DELETED", item)
        for (kind, where, owned), other in list(self.objects.items()):
            owners = other["metadata"].get("ownerReferences") or ()
            if any(owner["uid"] == item["metadata"]["uid"] for owner in owners):
                with suppress(KeyError):
                    self.remove(kind, owned, where)

    def run_stateful_sets(self) -> None:
        """Act as the StatefulSet controller (Parallel, OnDelete)."""
        for stateful_set in self.of("statefulsets"):
            metadata, spec = stateful_set["metadata"], stateful_set["spec"]
            expected = {f"{metadata['name']}-{i}": i for i in range(spec["replicas"])}
            for pod in self.of("pods"):
                owners = pod["metadata"].get("ownerReferences")
                if not owners and _fits(stateful_set, pod):
                    pod["metadata"]["ownerReferences"] = [_owner(stateful_set)]
                    self.put("pods", pod, is_spec_changed=False)
                elif owners and owners[0]["uid"] != metadata["uid"]:
                    continue
                if pod["metadata"]["name"] not in expected:
                    self.remove("pods", pod["metadata"]["name"])
            self._finish_claims()
            for name, ordinal in expected.items():
                if self.get("persistentvolumeclaims", f"data-{name}") is None:
                    claim = _claim(stateful_set, name)
                    if self.default_class is not None:
                        claim["spec"].setdefault("storageClassName", self.default_class)
                    self.put("persistentvolumeclaims", claim)
                if self.get("pods", name) is None and name in self.refused_pods:
                    text = f"create Pod {name} in StatefulSet demo failed error: "
                    self.warn(stateful_set, "FailedCreate", text + self.refused_pods[name])
                elif self.get("pods", name) is None:
                    ip = f"{self.pod_network}{ordinal + 1}"
                    self.put("pods", _pod(stateful_set, name, ip))
        self._finish_claims()

    def evictable(self, *order: str) -> list[str]:
        """Return the pods that the Eviction API would let go, if it were asked for each in turn."""
        budget = self.get("poddisruptionbudgets", "demo")
        if budget is None:
            return list(order)
        spec, evicted = budget["spec"], []
        (named,) = spec["selector"]["matchExpressions"]
        covered = {
            pod["metadata"]["name"]: is_ready(pod) and "deletionTimestamp" not in pod["metadata"]
            for pod in self.of("pods")
            if pod["metadata"]["labels"].get(named["key"]) in named["values"]
        }
        for name in order:
            left = sum(ready for other, ready in covered.items() if other not in (name, *evicted))
            is_exempt = name not in covered or (
                not covered[name] and spec["unhealthyPodEvictionPolicy"] == "AlwaysAllow"
            )
            if is_exempt or left >= spec["minAvailable"]:
                evicted.append(name)
        return evicted

    def run_jobs(self) -> None:
        """Create one pod per Job. The test decides how it ends."""
        for job in self.of("jobs"):
            name = f"{job['metadata']['name']}-x7k2p"
            job["metadata"].setdefault("creationTimestamp", f"{self.now():%Y-%m-%dT%H:%M:%SZ}")
            if job["metadata"]["name"] in self.refused_pods:
                self.warn(job, "FailedCreate", self.refused_pods[job["metadata"]["name"]])
            elif self.get("pods", name) is None and "status" not in job:
                labels = job["spec"]["template"]["metadata"]["labels"]
                owner = {"kind": "Job", "uid": job["metadata"]["uid"], "controller": True}
                metadata = {"name": name, "namespace": "default", "labels": labels}
                metadata["creationTimestamp"] = job["metadata"]["creationTimestamp"]
                pod = {
                    "kind": "Pod",
                    "metadata": {**metadata, "ownerReferences": [owner]},
                    "spec": job["spec"]["template"]["spec"],
                    "status": {"conditions": [{"type": "Ready", "status": "False"}]},
                }
                self.put("pods", pod)

    def start_backup(self, name: str = "now") -> JsonObject:
        """Create a Job from the CronJob, as `kubectl create job --from` does."""
        (cron_job,) = self.of("cronjobs")
        template = cron_job["spec"]["jobTemplate"]
        owner = {"kind": "CronJob", "uid": cron_job["metadata"]["uid"], "controller": True}
        metadata = {"name": name, "namespace": "default", "ownerReferences": [owner]}
        job = {"kind": "Job", "metadata": template["metadata"] | metadata, "spec": template["spec"]}
        self.put("jobs", job)
        self.run_jobs()
        return self.objects["jobs", "default", name]

    def warn(self, item: JsonObject, reason: str, message: str) -> None:
        """Post a Warning Event about ``item``, as Kubernetes' controllers do."""
        metadata = item["metadata"]
        event = {
            "metadata": {"name": f"{metadata['name']}.{reason}", "namespace": "default"},
            "involvedObject": {
                "uid": metadata["uid"],
                "kind": item.get("kind"),
                "name": metadata["name"],
            },
            "type": "Warning",
            "reason": reason,
            "message": message,
        }
        self.put("events", event)

    def _finish_claims(self) -> None:
        """Bind and resize claims, and remove deleted ones once their pod is gone."""
        for claim in self.of("persistentvolumeclaims"):
            name = claim["metadata"]["name"]
            capacity = claim["spec"]["resources"]["requests"]
            is_served = claim["spec"].get("storageClassName") not in self.broken_classes
            is_behind = claim["status"].get("capacity") != capacity
            if is_behind and is_served and name not in self.stuck_volumes:
                claim["spec"]["volumeName"] = f"pv-{name}"
                claim["status"] = {"phase": "Bound", "capacity": capacity}
                self.put("persistentvolumeclaims", claim)
            pod = name.removeprefix("data-")
            if "deletionTimestamp" in claim["metadata"] and self.get("pods", pod) is None:
                self.remove("persistentvolumeclaims", name)
                self.on_claim_gone(pod)

    def run_endpoint_slices(self) -> None:
        """Maintain one EndpointSlice per Service, including unready pods."""
        for service in self.of("services"):
            metadata, spec = service["metadata"], service["spec"]
            if "selector" not in spec or metadata["name"] in self.stuck_slices:
                continue
            endpoints = [
                _endpoint(pod, is_always_ready=spec.get("publishNotReadyAddresses", False))
                for pod in self.of("pods")
                if _selects(spec["selector"], pod)
            ]
            name = f"{metadata['name']}-x7k2p"
            live = self.get("endpointslices", name)
            if live is None or live["endpoints"] != endpoints:
                self.put("endpointslices", _slice(service, name, endpoints))

    async def wait_for_request(self, text: str) -> None:
        """Wait until a request like ``PUT leases/x`` has come."""
        async with asyncio.timeout(time_limit(20)):
            while text not in self.requests:
                self._asked.clear()
                await self._asked.wait()

    # ---- the server -------------------------------------------------------------------------

    def build_app(self) -> web.Application:
        """The server, to be run by the test."""
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._serve)
        return app

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        try:
            if request.path == "/openid/v1/jwks":
                return web.json_response(self._signing_keys())
            kind, namespace, name, subresource = self._parse(request.path)
            if kind is None:
                return web.json_response(self._discovery(request.path))
            self._check_known(kind, request.method)
            if request.method == "GET" and "watch" in request.query:
                return await self._watch(request, kind, namespace)
            body = json.loads(await request.text() or "null")
            if request.method != "GET":
                target = name or body["metadata"]["name"]
                text = f"{request.method} {kind.plural}/{target}"
                if "dryRun" not in request.query and subresource != "token":  # they change nothing
                    self.requests.append(text + (f"/{subresource}" if subresource else ""))
                self._asked.set()
                for refused in (text, f"{request.method} {kind.plural}"):
                    if refused in self.rejections:
                        raise self.rejections[refused]
            if subresource == "token":
                return web.json_response(self._token(f"{namespace}:{name}", body["spec"]))
            result = self._call(request, kind, (namespace, name, subresource), body)
        except RefusedError as error:
            status = {"kind": "Status", "message": str(error), "reason": error.reason}
            status["details"] = error.details
            return web.json_response({**status, "code": error.code}, status=error.code)
        return web.json_response(result)

    def _check_known(self, kind: ResourceKind, method: str) -> None:
        if kind == SECRET and method != "POST":
            raise RefusedError(403, "Forbidden", "secrets is forbidden")
        if method == "GET" and f"GET {kind.plural}" in self.rejections:
            raise self.rejections[f"GET {kind.plural}"]
        if kind.plural in self.absent:
            self.was_asked_for_absent.set()
            raise RefusedError(404, "NotFound", "the server could not find the resource")

    def _call(
        self, request: web.Request, kind: ResourceKind, place: tuple[str, str, str], body: Any
    ) -> JsonObject:
        namespace, name, subresource = place
        key = (kind.plural, namespace, name)
        live = self.objects.get(key)
        if request.method == "POST":
            return self._create(kind, namespace, body, is_dry_run="dryRun" in request.query)
        if request.method == "PATCH" and "merge" in request.content_type:
            return self._merge(kind, live, body)
        if request.method == "PATCH":
            return self._apply(kind, live, body, is_forced=request.query["force"] == "true")
        if request.method == "GET" and not name:
            return self._list(request, kind, namespace)
        if live is None:
            raise RefusedError(404, "NotFound", f"{kind.plural} {name!r} not found")
        if request.method == "GET":
            return live
        if request.method == "PUT":
            return self._replace(kind, live, body, subresource)
        assert request.method == "DELETE"
        if body["preconditions"]["uid"] != live["metadata"]["uid"]:
            raise RefusedError(409, "Conflict", "the uid is another")
        if body["propagationPolicy"] == "Orphan":
            self._orphan(live["metadata"]["uid"])
        if kind == CLAIM:
            live["metadata"]["deletionTimestamp"] = "2026-11-21T10:00:00Z"
            self.put(kind.plural, live, is_spec_changed=False)
        else:
            self.remove(kind.plural, name, namespace)
        return {"kind": "Status", "status": "Success"}

    def _create(
        self, kind: ResourceKind, namespace: str, body: JsonObject, *, is_dry_run: bool
    ) -> JsonObject:
        self.webhook(body)  # admission comes first
        self._check_policy(kind)
        if (kind.plural, namespace, body["metadata"]["name"]) in self.objects:
            raise RefusedError(409, "AlreadyExists", "the name is taken")
        return body if is_dry_run else self.put(kind.plural, body)

    def _check_policy(self, kind: ResourceKind) -> None:
        if self.policy is not None and kind.name == "StatefulSet":
            raise self.policy.with_traceback(None)

    def _signing_keys(self) -> JsonObject:
        if "GET jwks" in self.rejections:
            raise self.rejections["GET jwks"]
        return {"keys": [{"kid": key} for key in self.published_keys]}

    def _token(self, account: str, spec: JsonObject) -> JsonObject:
        """Issue a token with realistic claims. Its signature is the key's name."""
        expires = self.now() + timedelta(seconds=spec["expirationSeconds"])
        claims = {
            "iss": ISSUER,
            "sub": f"system:serviceaccount:{account}",
            "aud": spec["audiences"],
            "exp": int(expires.timestamp()),
        }
        body = base64.urlsafe_b64encode(json.dumps(claims).encode()).rstrip(b"=").decode()
        token = f"header.{body}.{self.signing_key}"
        return {"status": {"token": token, "expirationTimestamp": f"{expires:%Y-%m-%dT%H:%M:%SZ}"}}

    def _orphan(self, uid: str) -> None:
        for item in self.objects.values():
            owners = item["metadata"].get("ownerReferences") or []
            item["metadata"]["ownerReferences"] = [each for each in owners if each["uid"] != uid]

    def _merge(self, kind: ResourceKind, live: JsonObject | None, body: JsonObject) -> JsonObject:
        if live is None:
            raise RefusedError(404, "NotFound", f"{kind.plural} not found")
        _check_uid(live, body)
        if body["metadata"].get("resourceVersion") not in (
            None,
            live["metadata"]["resourceVersion"],
        ):
            raise RefusedError(409, "Conflict", "the object has been modified")
        if "spec" in body and live["spec"].get("storageClassName") in self.fixed_classes:
            raise RefusedError(403, "Forbidden", "the storage class does not support resizing")
        return self.put(kind.plural, _merged(live, body))

    def _apply(
        self, kind: ResourceKind, live: JsonObject | None, body: JsonObject, *, is_forced: bool
    ) -> JsonObject:
        """Simplified server-side apply, which removes only the fields named here.

        An object without an owner is treated as another manager's.
        """
        if live is not None and not is_forced and not live["metadata"].get("ownerReferences"):
            raise RefusedError(409, "Conflict", "conflict with another field manager")
        if live is None:
            if "uid" in body["metadata"]:
                raise RefusedError(409, "Conflict", "uid mismatch: no existing object was found")
            self._check_policy(kind)
            live = {}
        else:
            _check_uid(live, body)
        item = _merged(live, body)
        if kind.name == "StatefulSet":
            _own_template(item, body)
        if "minAvailable" in body.get("spec", {}) and _managers(item) == [names.FIELD_MANAGER]:
            item["spec"].pop("maxUnavailable", None)
        if {"minAvailable", "maxUnavailable"} <= item.get("spec", {}).keys():
            raise RefusedError(422, "Invalid", "minAvailable and maxUnavailable cannot be both set")
        self.webhook(item)
        return self.put(kind.plural, item)

    def _replace(
        self, kind: ResourceKind, live: JsonObject, body: JsonObject, subresource: str
    ) -> JsonObject:
        if body["metadata"]["resourceVersion"] != live["metadata"]["resourceVersion"]:
            raise RefusedError(409, "Conflict", "the object has been modified")
        if subresource == "status":
            changed = {**live, "status": body["status"]}
            return self.put(kind.plural, changed, is_spec_changed=False)
        return self.put(kind.plural, {**body, "status": live.get("status")})

    def _list(self, request: web.Request, kind: ResourceKind, namespace: str) -> JsonObject:
        items = [
            {name: value for name, value in item.items() if name not in {"apiVersion", "kind"}}
            for item in self.of(kind.plural)
            if _matches(item, namespace, request.query.get("labelSelector", ""))
            and _has_fields(item, request.query.get("fieldSelector", ""))
        ]
        start = int(request.query.get("continue", 0))
        end = start + int(request.query.get("limit", len(items)))
        more = {"continue": str(end)} if end < len(items) else {}
        return {
            "items": items[start:end],
            "metadata": {"resourceVersion": str(self._version), **more},
        }

    async def _watch(
        self, request: web.Request, kind: ResourceKind, namespace: str
    ) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        selector = request.query.get("labelSelector", "")
        seen = int(request.query["resourceVersion"])
        while True:
            changed = self._changed  # read first, so that no change is missed
            for version, plural, change, item in list(self._after(seen)):
                seen = version
                if plural != kind.plural:
                    continue
                if _matches(item, namespace, selector):
                    event = {"type": change, "object": item}
                elif change == "MODIFIED" and _matches(self._before(item), namespace, selector):
                    event = {"type": "DELETED", "object": item}  # it has lost its label
                else:
                    continue
                await response.write(f"{json.dumps(event)}\n".encode())
            await changed.wait()

    def _before(self, item: JsonObject) -> JsonObject:
        """Return the previous version of an object."""
        uid, version = item["metadata"]["uid"], int(item["metadata"]["resourceVersion"])
        older = (each for at, _, _, each in reversed(self.history) if at < version)
        return next((each for each in older if each["metadata"]["uid"] == uid), item)

    def _after(self, version: int) -> Iterator[tuple[int, str, str, JsonObject]]:
        return (entry for entry in self.history if entry[0] > version)

    def _notify(self, plural: str, change: str, item: JsonObject) -> None:
        self.history.append((self._version, plural, change, copy.deepcopy(item)))
        previous, self._changed = self._changed, asyncio.Event()
        previous.set()

    def _parse(self, path: str) -> tuple[ResourceKind | None, str, str, str]:
        """Kind, namespace, name and subresource of a path; no kind: discovery."""
        for kind in KINDS:
            root = f"/apis/{kind.api_version}" if "/" in kind.api_version else "/api/v1"
            parts = path.removeprefix(root).strip("/").split("/")
            if not path.startswith(f"{root}/"):
                continue
            namespace = ""
            if parts[0] == "namespaces":
                namespace, parts = parts[1], parts[2:]
            if parts[0] == kind.plural:
                return kind, namespace, *[*parts[1:], "", ""][:2]  # type: ignore[return-value]
        return None, "", "", ""

    def _discovery(self, path: str) -> JsonObject:
        """Serve API discovery for kopf."""
        if path == "/api":
            return {"kind": "APIVersions", "versions": ["v1"]}
        if path == "/apis":
            groups = sorted({kind.api_version for kind in KINDS if "/" in kind.api_version})
            return {"kind": "APIGroupList", "groups": [_group(group) for group in groups]}
        resources = [
            resource
            for kind in KINDS
            if path in {f"/apis/{kind.api_version}", f"/api/{kind.api_version}"}
            and kind.plural not in self.absent
            for resource in _resources(kind)
        ]
        if path == "/api/v1":  # kopf waits to discover this resource, but never requests it
            namespaces = _resources(ResourceKind("v1", "Namespace", "namespaces"))
            resources += [{**item, "namespaced": False} for item in namespaces]
        if not resources:
            raise RefusedError(404, "NotFound", f"{path} not found")
        return {"kind": "APIResourceList", "resources": resources}


def _group(api_version: str) -> JsonObject:
    name, _, version = api_version.partition("/")
    served = {"groupVersion": api_version, "version": version}
    return {"name": name, "versions": [served], "preferredVersion": served}


def _resources(kind: ResourceKind) -> list[JsonObject]:
    verbs = ["get", "list", "watch", "create", "update", "patch", "delete"]
    whole: JsonObject = {
        "name": kind.plural,
        "singularName": kind.name.lower(),
        "kind": kind.name,
        "namespaced": True,
        "verbs": verbs,
    }
    if kind != names.CLUSTER_KIND:
        return [whole]
    return [whole, {**whole, "name": f"{kind.plural}/status", "verbs": ["get", "update"]}]


def _matches(item: JsonObject, namespace: str, selector: str) -> bool:
    labels = item["metadata"].get("labels") or {}
    expected = re.findall(r"([^,= ]+)(?:=([^,]*)| in \((.*?)\))", selector)
    return namespace in ("", item["metadata"]["namespace"]) and all(
        labels.get(key) in (value or values).split(",") for key, value, values in expected
    )


def _has_fields(item: JsonObject, selector: str) -> bool:
    for part in filter(None, selector.split(",")):
        path, _, expected = part.partition("=")
        found = reduce(lambda value, name: value.get(name, {}), path.rstrip("!").split("."), item)
        if (found == expected) == path.endswith("!"):
            return False
    return True


def _check_uid(live: JsonObject, body: JsonObject) -> None:
    """A patch has no preconditions, so a wrong UID is reported as an immutable field."""
    if body["metadata"].get("uid", live["metadata"]["uid"]) != live["metadata"]["uid"]:
        raise RefusedError(422, "Invalid", "field is immutable", field="metadata.uid")


def _merged(live: Any, applied: Any) -> Any:
    if isinstance(live, dict) and isinstance(applied, dict):
        merged = {**live, **{key: _merged(live.get(key), value) for key, value in applied.items()}}
        return {key: value for key, value in merged.items() if value is not None}
    return copy.deepcopy(applied)


def _managers(budget: JsonObject) -> list[str]:
    """Return who owns `maxUnavailable`."""
    return [
        entry["manager"]
        for entry in budget["metadata"].get("managedFields", ())
        if "f:maxUnavailable" in entry["fieldsV1"].get("f:spec", {})
    ]


def _own_template(item: JsonObject, applied: JsonObject) -> None:
    """Remove what is no longer applied from the pod template, except kubectl's annotation."""
    annotations = item["spec"]["template"]["metadata"]["annotations"]
    template = item["spec"]["template"] = copy.deepcopy(applied["spec"]["template"])
    if restarted_at := annotations.get(names.ANNOTATION_RESTARTED_AT):
        template["metadata"]["annotations"][names.ANNOTATION_RESTARTED_AT] = restarted_at


def _owner(stateful_set: JsonObject) -> JsonObject:
    return {"kind": "StatefulSet", "uid": stateful_set["metadata"]["uid"], "controller": True}


def _fits(stateful_set: JsonObject, pod: JsonObject) -> bool:
    return _selects(stateful_set["spec"]["selector"]["matchLabels"], pod)


def _selects(expected: JsonObject, pod: JsonObject) -> bool:
    labels: JsonObject = pod["metadata"].get("labels") or {}
    return bool(expected.items() <= labels.items())


def _slice(service: JsonObject, name: str, endpoints: list[JsonObject]) -> JsonObject:
    metadata = service["metadata"]
    labels = {**metadata.get("labels", {}), names.LABEL_SERVICE: metadata["name"]}
    owner = {"kind": "Service", "uid": metadata["uid"], "controller": True}
    return {
        "apiVersion": ENDPOINT_SLICE.api_version,
        "kind": ENDPOINT_SLICE.name,
        "metadata": {
            "name": name,
            "namespace": metadata["namespace"],
            "labels": labels,
            "ownerReferences": [owner],
        },
        "addressType": "IPv4",
        "endpoints": endpoints,
    }


def _endpoint(pod: JsonObject, *, is_always_ready: bool) -> JsonObject:
    return {
        "addresses": [pod["status"]["podIP"]],
        "conditions": {"ready": is_always_ready or is_ready(pod)},
        "targetRef": {
            "kind": "Pod",
            "name": pod["metadata"]["name"],
            "uid": pod["metadata"]["uid"],
        },
    }


def _claim(stateful_set: JsonObject, pod: str) -> JsonObject:
    template = copy.deepcopy(stateful_set["spec"]["volumeClaimTemplates"][0])
    namespace = stateful_set["metadata"]["namespace"]
    metadata = {**template["metadata"], "name": f"data-{pod}", "namespace": namespace}
    return {**template, "metadata": metadata, "status": {"phase": "Pending"}}


def _pod(stateful_set: JsonObject, name: str, ip: str) -> JsonObject:
    template = stateful_set["spec"]["template"]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            **copy.deepcopy(template["metadata"]),
            "name": name,
            "labels": {**template["metadata"]["labels"], names.LABEL_POD_NAME: name},
            "namespace": stateful_set["metadata"]["namespace"],
            "ownerReferences": [_owner(stateful_set)],
        },
        "spec": copy.deepcopy(template["spec"]),
        "status": {
            "podIP": ip,
            "conditions": [{"type": "Ready", "status": "False"}],
        },
    }
