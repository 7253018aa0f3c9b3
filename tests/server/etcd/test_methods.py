"""The table of methods: each port serves the same operations in every protocol."""

from types import SimpleNamespace

import pytest

from raftkv.kv.commands import SetAlarm, encode_command
from raftkv.server.api.settings import ADMIN, CLIENT
from raftkv.server.auth.audit import AuditClass
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.etcd.methods import RPCS
from raftkv.server.http.routes import ROUTES
from tests.server.etcd.client import RpcError, etcd
from tests.server.http.fake_driver import LEADER_ID

EQUIVALENT_ROUTES = {
    "KV/Put": ("PUT", "/v1/kv/{key}"),
    "KV/Compact": ("POST", "/v1/maintenance/compact"),
    "Cluster/MemberList": ("GET", "/v1/cluster"),
    "Cluster/MemberAdd": ("POST", "/v1/cluster/members"),
    "Cluster/MemberRemove": ("DELETE", "/v1/cluster/members/{id}"),
    "Cluster/MemberPromote": ("POST", "/v1/cluster/members/{id}/promote"),
    "Maintenance/MoveLeader": ("POST", "/v1/cluster/leader"),
    "Maintenance/Snapshot": ("GET", "/v1/backup"),
    "Maintenance/Status": ("GET", "/v1/status"),
}


def test_methods_are_served_on_the_ports_of_their_http_routes():
    listeners = {(route.method, route.path): route.listener for route in ROUTES}
    for name, route in EQUIVALENT_ROUTES.items():
        assert RPCS[f"/etcdserverpb.{name}"].listener == listeners[route], name


@pytest.mark.parametrize(("listener", "flag"), [(CLIENT, "--admin-addr"), (ADMIN, "--addr")])
async def test_a_port_rejects_the_methods_of_the_other(listener, flag):
    async with etcd(listener=listener) as client:
        for path, method in RPCS.items():
            if method.listener & listener:
                continue
            stream = client.open(path, method.response_type)
            stream.send(method.request_type())
            stream.end()
            with pytest.raises(RpcError, match=flag) as rejected:
                await stream.next()
            assert rejected.value.code == 7
            for json_path in method.json_paths.split():
                response = await client.served.ask("POST", f"/v3/{json_path}", body=b"{}")
                assert response.status == 403
        driver = client.driver
        assert driver.commands == driver.changes == driver.transfers == driver.queries == []


async def test_the_admin_port_changes_members_and_serves_no_keys():
    async with etcd(listener=ADMIN) as client:
        await client.call("Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=LEADER_ID))
        assert len(client.driver.changes) == 1
        assert (await client.served.ask("PUT", "/v1/kv/k", body=b"v")).status == 404


@pytest.mark.parametrize(
    ("listener", "status", "alarms"), [(CLIENT, 403, (1,)), (ADMIN, 200, (2,))]
)
async def test_alarms_change_only_on_the_admin_port_and_are_audited(listener, status, alarms):
    events = []
    audit = SimpleNamespace(
        has_writes=False,
        covers=lambda kind: kind is AuditClass.CHANGE,
        record=lambda _who, _address, event: events.append(event),
    )
    async with etcd(listener=listener, audit=audit) as client:
        client.driver.apply(encode_command(SetAlarm(1, is_raised=True)))
        for action, member in ((b"ACTIVATE", 2), (b"DEACTIVATE", 1), (b"GET", 0)):
            body = b'{"action":"%b","memberID":%d,"alarm":"NOSPACE"}' % (action, member)
            await client.served.ask("POST", "/v3/maintenance/alarm", body=body)
        assert client.driver.alarms == alarms
        assert [event.status for event in events] == [status, status]
