"""The CRD's defaults and validation rules on a real API server.

Needs KUBECONFIG. All objects are paused, so a running operator ignores them.
"""

import asyncio
import os
import uuid
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
import pytest_asyncio

from raftkv_operator.kube.api_client import load_api_client
from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import names
from raftkv_operator.model.cluster import ROOT_RULES, to_json
from raftkv_operator.model.errors import KubeError, NotFoundError, RejectedError
from raftkv_operator.model.objects import JsonObject, ResourceKind
from raftkv_operator.status.report import build_status
from tests.operator.examples import NOW, cluster, encrypted, make_plan, observed, running_pods
from tests.support.timing import time_limit
from tools.crd import build_crd

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.skipif("KUBECONFIG" not in os.environ, reason="KUBECONFIG names no Kubernetes"),
]

CRD = ResourceKind(
    "apiextensions.k8s.io/v1", "CustomResourceDefinition", "customresourcedefinitions"
)
NAMESPACE = ResourceKind("v1", "Namespace", "namespaces")
CLUSTER = names.CLUSTER_KIND


class Server:
    """A temporary namespace on a real API server."""

    def __init__(self, kube: Kube, namespace: str) -> None:
        self.kube = kube
        self._namespace = namespace

    async def create(self, name: str = "demo", **spec: Any) -> JsonObject:
        """Create a paused cluster; removed together with the namespace."""
        item = {
            "apiVersion": CLUSTER.api_version,
            "kind": CLUSTER.name,
            "metadata": {"name": name, "namespace": self._namespace},
            "spec": {"image": "raftkv:dev", "paused": True, **spec},
        }
        return await self.kube.create(CLUSTER, item)

    async def change(self, item: JsonObject, **spec: Any) -> JsonObject:
        """Update fields of the current spec."""
        live = await self.kube.get(CLUSTER, self._namespace, item["metadata"]["name"])
        return await self.kube.replace(CLUSTER, {**live, "spec": {**live["spec"], **spec}})

    async def report(self, item: JsonObject, **status: Any) -> JsonObject:
        """Replace the current status."""
        live = await self.kube.get(CLUSTER, self._namespace, item["metadata"]["name"])
        return await self.kube.replace(CLUSTER, {**live, "status": status}, subresource="status")


@pytest_asyncio.fixture
async def server() -> AsyncIterator[Server]:
    async with Kube(await load_api_client()) as kube:
        await _install(kube, build_crd())
        name = f"raftkv-crd-{uuid.uuid4().hex[:8]}"
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}
        await kube._call("POST", "/api/v1/namespaces", body=namespace)
        await _until_served(kube, name)
        yield Server(kube, name)
        await kube._call("DELETE", f"/api/v1/namespaces/{name}", body={})


async def _install(kube: Kube, crd: JsonObject) -> None:
    path = f"/apis/{CRD.api_version}/{CRD.plural}/{CLUSTER.plural}.{names.GROUP}"
    with suppress(NotFoundError):
        if (await kube._call("GET", path))["spec"]["versions"] == crd["spec"]["versions"]:
            return  # the API server would compile all rules again
    await kube._call(
        "PATCH",
        path,
        query={"fieldManager": "helm", "force": "true"},
        body=crd,
        content_type="application/apply-patch+yaml",
    )


async def _until_served(kube: Kube, namespace: str) -> None:
    """Wait until the CRD is established. Until then, requests return 404 or 429."""
    async with asyncio.timeout(time_limit(30)):
        while True:
            try:
                await kube.list(CLUSTER, namespace)
            except KubeError as error:
                if error.code not in {404, 429}:
                    raise
            else:
                return


async def test_defaults_are_filled_in_by_the_api_server(server: Server) -> None:
    spec = (await server.create())["spec"]
    assert spec["replicas"] == 3
    assert spec["storage"] == {"size": "1Gi", "whenScaled": "Retain", "whenDeleted": "Retain"}
    assert spec["raft"]["electionTimeoutMs"] == 300
    assert spec["networkPolicy"] == {"enabled": True}
    partly = await server.create("partly", raft={"electionTimeoutMs": 900}, resources={})
    assert partly["spec"]["raft"]["heartbeatIntervalMs"] == 80
    assert partly["spec"]["resources"] == {}  # a stored request could exceed a later limit


def granting(**grant: str) -> dict[str, Any]:
    return {"tls": {"mode": "Optional"}, "access": [grant]}


@pytest.mark.parametrize(
    ("spec", "sentence"),
    [
        ({"replicas": 10}, "replicas must be between 0"),
        ({"replicas": -1}, "replicas must be between 0"),
        ({"raft": {"heartbeatIntervalMs": 200}}, "must be at least 3 times"),
        ({"image": ""}, "spec.image"),
        ({"storage": {"size": "large"}}, "spec.storage.size"),
        ({"storage": {"whenScaled": "Keep"}}, "Unsupported value"),
        ({"nodeFailure": {"replaceAfter": "soon"}}, "replaceAfter"),
        ({"nodeFailure": {"replaceAfter": "9s"}}, "must be at least 10s"),
        ({"service": {"type": "ExternalName"}}, "Unsupported value"),
        ({"restartAt": "yesterday"}, "restartAt"),
        ({"storage": {"quota": "much"}}, "must be a size from 1Mi to 32Gi, such as 4Gi"),
        ({"storage": {"quota": "100m"}}, "must be a size from 1Mi to 32Gi"),
        ({"storage": {"size": "1Ti", "quota": "33Gi"}}, "must be a size from 1Mi to 32Gi"),
        ({"storage": {"size": "4Gi", "quota": "1Gi"}}, "too large for storage.size"),
        ({"storage": {"historyRetention": "long"}}, "from 1s to 168h"),
        ({"storage": {"historyRetention": "0s"}}, "from 1s to 168h"),
        ({"storage": {"historyRetention": "169h"}}, "from 1s to 168h"),
        ({"storage": {"historyRetention": ""}}, "from 1s to 168h"),
        ({"storage": {"historyRetention": "7d1s"}}, "from 1s to 168h"),
        ({"storage": {"historyRetention": "1.5h"}}, "such as 1d or 1h30m"),
        ({"nodeFailure": {"replaceAfter": "0d9s"}}, "must be at least 10s"),
        ({"backup": {"to": "s3://b", "keepFor": "0d"}}, "such as 30d or 1h30m"),
        ({"backup": {"to": "s3://b", "keepFor": "2w"}}, "such as 30d or 1h30m"),
        ({"storage": {"size": "1GB", "quota": "1Mi"}}, "Gi for GB"),
        ({"raft": {"snapshotMinBytes": "64MiB"}}, "Mi for MB or MiB"),
        ({"storage": {"labels": {"back up": "daily"}}}, "each key must be"),
        ({"storage": {"labels": {"threshold": "20%"}}}, "spec.storage.labels.threshold"),
        ({"storage": {"annotations": {"a/b/c": ""}}}, "each key must be"),
        ({"storage": {"annotations": {"raftkv.io/storage": "1Gi"}}}, "reserved"),
        ({"tls": {"mode": "On"}}, "Unsupported value"),
        ({"audit": "writes"}, "Unsupported value"),
        ({"tls": {"secretName": "kv"}}, "need tls.mode"),
        ({"tls": {"mode": "Optional", "secretName": "Kv"}}, "spec.tls.secretName"),
        ({"tls": {"mode": "Optional", "rotateAt": "soon"}}, "spec.tls.rotateAt"),
        ({"settings": {"maxValueBytes": "17Mi"}}, "1 to 16Mi"),
        ({"settings": {"maxValueBytes": 0}}, "1 to 16Mi"),
        ({"settings": {"maxValueBytes": "much"}}, "1 to 16Mi"),
        ({"settings": {"logLevel": "loud"}}, "Unsupported value"),
        ({"tls": {"mode": "Optional", "secretForServices": True}}, "tls.secretName"),
        ({"tls": {"mode": "Optional", "clientCA": "ca"}}, "spec.tls.clientCA"),
        (granting(role="read", commonName="a"), "tls.clientCA"),
        ({"backup": {"to": "s3://b", "keepFor": "soon"}}, "keepFor"),
        ({"backup": {"to": "s3://b", "encryptionSecretName": ""}}, "backup.encryptionSecretName"),
        ({"restore": {"from": "s3://b", "encryptionSecretName": "Keys"}}, "encryptionSecretName"),
        ({"restore": {}}, "restore needs from"),
        ({"restore": {"from": None}, "backup": None}, "restore needs from"),
        ({"access": []}, "access needs tls.mode Optional or Required"),
        ({"tls": {"mode": "Disabled"}, "access": []}, "access needs tls.mode"),
        (granting(role="read"), "either serviceAccount or tokenSHA256"),
        (granting(role="read", serviceAccount="a", tokenSHA256="0" * 64), "either serviceAccount"),
        (granting(role="owner", serviceAccount="a"), "Unsupported value"),
        (granting(serviceAccount="a"), "role"),
        (granting(role="read", serviceAccount="a/b/c"), "serviceAccount"),
        (granting(role="read", tokenSHA256="secret"), "tokenSHA256"),
        (granting(role="admin", serviceAccount="a", prefix="b/"), "prefix"),
        (granting(role="read", serviceAccount="*/a"), "serviceAccount"),
        (granting(role="read", serviceAccount="a*"), "serviceAccount"),
        ({"allowAnonymous": True}, "needs networkPolicy.clientFrom"),
        ({"allowAnonymous": True, "networkPolicy": {"clientFrom": []}}, "needs networkPolicy"),
        ({"allowAnonymous": True, "networkPolicy": {"clientFrom": None}}, "needs networkPolicy"),
    ],
)
async def test_invalid_spec_is_rejected(
    server: Server, spec: dict[str, Any], sentence: str
) -> None:
    with pytest.raises(RejectedError, match=sentence):
        await server.create(**spec)


@pytest.mark.parametrize(
    ("spec", "sentence"),
    [
        ({"resources": {"requests": {"memory": "1GB"}}}, "requests.memory .* Gi for GB"),
        ({"resources": {"limits": {"memory": "1GiB"}}}, "limits.memory .* Gi for GB or GiB"),
        ({"resources": {"requests": {"cpu": "2 cores"}}}, "such as 2 or 500m"),
        ({"resources": {"requests": {"cpu": 0.1}}}, "write 100m for 0.1"),
        ({"backup": {"to": "s3://b", "resources": {"limits": {"cpu": 1.5}}}}, "write 100m for 0.1"),
        ({"resources": {"requests": {"cpu": -1}}}, "such as 2 or 500m"),
        ({"resources": {"requests": {}, "limits": {"memory": "512m"}}}, "write 512Mi"),
        ({"resources": {"requests": {}, "limits": {"memory": 512}}}, "write 512Mi"),
        (
            {"resources": {"requests": {"memory": "128Mi"}, "limits": {"memory": "100Mi"}}},
            "at least spec.resources.requests.memory",
        ),
        ({"resources": {"requests": {"cpu": 2}, "limits": {"cpu": "1500m"}}}, "must be at least"),
        ({"storage": {"size": "0"}}, "size must be more than 0, such as 1Gi"),
        ({"backup": {"to": "s3://b", "scratchSize": "0.0Gi"}}, "scratchSize must be more than 0"),
        ({"backup": {"to": "s3://b", "resources": {"limits": {"memory": "1GB"}}}}, "Gi for GB"),
        ({"restore": {"from": "s3://b", "resources": {"requests": {"cpu": ""}}}}, "500m"),
    ],
)
async def test_amount_that_cannot_work_is_refused_in_a_new_and_in_a_changed_resource(
    server: Server, spec: dict[str, Any], sentence: str
) -> None:
    with pytest.raises(RejectedError, match=sentence):
        await server.create(**spec)
    item = await server.create(backup=None)
    with pytest.raises(RejectedError, match=sentence):
        await server.change(item, **spec)


@pytest.mark.parametrize(
    "spec",
    [
        {"resources": {"requests": {"cpu": ".5 ", "memory": "129e6"}, "limits": {"cpu": 1}}},
        {"resources": {"requests": {"memory": "1Gi"}, "limits": {"memory": 1 << 30}}},
        {"resources": {"requests": {"cpu": 0, "memory": "256m", "example.com/device": 1}}},
        {"resources": {"requests": {}, "limits": {"cpu": "0", "memory": 0}}},
        {"resources": {"requests": {"cpu": 2.0}, "limits": {"cpu": 3, "memory": 1e9}}},
        {"resources": {"limits": {"memory": "100Mi"}}},
        {"storage": {"size": "500m"}, "raft": {"snapshotMinBytes": "0"}},
        {"backup": {"to": "s3://b", "scratchSize": None}, "restore": None},
    ],
)
async def test_unusual_amount_that_works_is_accepted(server: Server, spec: dict[str, Any]) -> None:
    await server.create("new", **spec)
    await server.change(await server.create(), **spec)


@pytest.mark.parametrize(
    "spec",
    [
        {"allowAnonymous": False},
        {"allowAnonymous": None},
        {"allowAnonymous": True, "networkPolicy": {"enabled": False}},
        {"allowAnonymous": True, "networkPolicy": {"clientFrom": [{"podSelector": {}}]}},
        granting(role="read", serviceAccount="*"),
        granting(role="read", serviceAccount="team-a/*"),
    ],
)
async def test_way_to_admit_clients_is_accepted(server: Server, spec: dict[str, Any]) -> None:
    await server.create(**spec)


async def _enforce_amounts(server: Server, *, is_enforced: bool) -> None:
    """Install the CRD with or without the rules on amounts, and wait until that is in effect."""
    crd = build_crd()
    if not is_enforced:
        for version in crd["spec"]["versions"]:
            del version["schema"]["openAPIV3Schema"]["x-kubernetes-validations"][len(ROOT_RULES) :]
    await _install(server.kube, crd)

    async def is_refused() -> bool:
        try:
            await server.create(f"probe-{uuid.uuid4().hex}", storage={"size": "0"})
        except RejectedError:
            return True
        return False

    async with asyncio.timeout(time_limit(30)):
        while await is_refused() != is_enforced:
            pass


async def test_stored_resource_with_wrong_amounts_can_be_corrected_and_deleted(
    server: Server,
) -> None:
    await _enforce_amounts(server, is_enforced=False)
    try:
        item = await server.create(storage={"size": "0"}, resources={"limits": {"memory": "1GB"}})
    finally:
        await _enforce_amounts(server, is_enforced=True)
    where, uid = (CLUSTER, item["metadata"]["namespace"], "demo"), item["metadata"]["uid"]
    await server.kube.merge(*where, {"metadata": {"finalizers": ["example.com/hold"]}}, uid=uid)
    await server.report(item, term=1)
    with pytest.raises(RejectedError, match="Gi for GB"):
        await server.change(item, resources={"limits": {"memory": "2GB"}})
    await server.change(item, storage={"size": "1Gi"})  # one mistake at a time
    await server.kube.delete(*where, uid=uid)
    await server.kube.merge(*where, {"metadata": {"finalizers": None}}, uid=uid)
    with pytest.raises(NotFoundError):
        await server.kube.get(*where)


@pytest.mark.parametrize("after", [None, "10s", "1h30m", "10m"])
async def test_replace_after_is_a_duration_or_nothing(server: Server, after: str | None) -> None:
    result = await server.create(nodeFailure={"replaceAfter": after, "maxPerHour": 2})
    assert result["spec"]["nodeFailure"].get("replaceAfter") == after


@pytest.mark.parametrize("text", ["1d", "1h30m", "7d", "6d23h59m60s", "10s"])
async def test_every_duration_has_the_same_syntax(server: Server, text: str) -> None:
    await server.create(
        storage={"historyRetention": text},
        nodeFailure={"replaceAfter": text},
        backup={"to": "s3://b", "keepFor": text, "schedule": f"@every {text}"},
    )


@pytest.mark.parametrize("name", ["demo-peers", "1demo", "a.b", "a" * 41])
async def test_names_that_would_clash_are_refused(server: Server, name: str) -> None:
    with pytest.raises(RejectedError, match="the name must"):
        await server.create(name)


async def test_boundary_values_are_accepted(server: Server) -> None:
    await server.create("a" * 40)
    await server.create("none", replicas=0)
    await server.create("even", replicas=8)
    await server.create("raft", raft={"heartbeatIntervalMs": 100, "electionTimeoutMs": 300})
    await server.create("number", resources={"requests": {"cpu": 1, "memory": "1.5Gi"}})
    await server.create("null", nodeFailure={"replaceAfter": None})
    await server.create("failure", nodeFailure={"replaceAfter": "1h30m"})
    await server.create("small", storage={"quota": "1Mi", "historyRetention": "1s"})
    large = {"size": "129Gi", "quota": "32Gi", "historyRetention": "168h"}
    await server.create("large", storage=large)
    await server.create("unset", storage={"quota": None, "historyRetention": None})
    await server.create("kept", backup={"to": "s3://b", "keepFor": "99999d"})
    marks = {"labels": {"a" * 63: "", "b.c/D_e": "F.1"}, "annotations": {"b.c/threshold": "20%"}}
    await server.create("marked", storage=marks)
    await server.create("pull", imagePullPolicy=None)
    await server.create("plain", tls=None, access=None)
    await server.create("as-it-is", tls={"mode": None, "secretName": None}, audit=None)
    await server.create("audited", audit="Writes")
    await server.create("nobody", tls={"mode": "Optional"}, access=[])
    nothing = {"serviceAccount": "a/b.c", "role": "admin", "prefix": None, "tokenSHA256": None}
    await server.create("admin", tls={"mode": "Required"}, access=[nothing])


async def test_earlier_storage_settings_are_accepted(server: Server) -> None:
    item = await server.create(storage={"size": "2Gi", "storageClassName": "a"})
    await server.report(item, storageSize="2Gi")
    await server.change(item, storage={"size": "1Gi", "storageClassName": "b"})
    await server.change(item, storage={})


async def test_new_object_is_not_ready(server: Server) -> None:
    """Uses the rules of kstatus, which `helm install --wait` and Flux rely on."""
    item = await server.create()
    assert item["status"]["observedGeneration"] < item["metadata"]["generation"]


async def test_cluster_id_is_written_once(server: Server) -> None:
    item = await server.create()
    await server.report(item, term=1)
    await server.report(item, clusterID="one")
    await server.report(item, clusterID="one", term=2)
    with pytest.raises(RejectedError, match="clusterID cannot be changed"):
        await server.report(item, clusterID="two")
    with pytest.raises(RejectedError, match="clusterID cannot be changed"):
        await server.report(item, term=3)


async def test_status_is_read_back_as_it_was_written(server: Server) -> None:
    desired = cluster(status=encrypted(), tls={"mode": "Optional"})
    seen = observed(desired, running_pods(), is_serving=True)
    status = to_json(build_status(desired, seen, make_plan(desired, seen), (), NOW))
    response = await server.report(await server.create(), **status)
    assert response["status"] == status


async def test_scale_subresource(server: Server) -> None:
    item = await server.create()
    path = f"/apis/{CLUSTER.api_version}/namespaces/{item['metadata']['namespace']}"
    path += f"/{CLUSTER.plural}/demo/scale"
    scale = await server.kube._call("GET", path)
    assert scale["spec"]["replicas"] == 3
    scale["spec"]["replicas"] = 5
    await server.kube._call("PUT", path, body=scale)
    scale["spec"]["replicas"] = 12
    del scale["metadata"]["resourceVersion"]
    with pytest.raises(RejectedError, match="replicas must be between 0"):
        await server.kube._call("PUT", path, body=scale)
