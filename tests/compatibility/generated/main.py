"""Uses the client that openapi-python-client writes. Arguments: URL TOKEN REVISION_MIN."""

import sys
from io import BytesIO

from raft_kv_client import AuthenticatedClient, Client, models
from raft_kv_client.api.cluster import get_v1_cluster
from raft_kv_client.api.kv import (
    delete_v1_kv,
    get_v1_kv,
    get_v1_kv_by_key,
    head_v1_kv_by_key,
    post_v1_kv_by_key,
    put_v1_kv_by_key,
)
from raft_kv_client.api.locks import (
    delete_v1_locks_by_name,
    post_v1_locks_by_name,
    post_v1_locks_by_name_keepalive,
)
from raft_kv_client.api.semaphores import post_v1_semaphores_by_name
from raft_kv_client.api.status import get_v1_status
from raft_kv_client.api.txn import post_v1_txn
from raft_kv_client.types import File

url, token, revision_min = sys.argv[1], sys.argv[2], int(sys.argv[3])
client = AuthenticatedClient(url, token)
key, value = "py/a b?é", b"\x00\xff{}"


def put(**options):
    return put_v1_kv_by_key.sync(key, client=client, body=File(BytesIO(value)), **options)


def get(key, **options):
    return get_v1_kv_by_key.sync(key, client=client, **options)


assert get_v1_kv_by_key.sync("restored", client=Client(url)).code == "unauthenticated"
assert get("restored").payload.read() == b"yes"

written = put()
assert written.key == key
assert written.revision > revision_min
assert get(key, revision=written.revision).payload.read() == value
assert get("py/missing").code == "key_not_found"
assert head_v1_kv_by_key.sync_detailed("py/missing", client=client).status_code == 404

append, increment = models.PostV1KvByKeyOp
appended = post_v1_kv_by_key.sync("py/log", client=client, op=append, body=File(BytesIO(b"a")))
assert appended.version == 1
assert post_v1_kv_by_key.sync("py/hits", client=client, op=increment).value == "1"

unchanged = models.CompareBody(
    key, models.CompareBodyTarget.MOD_REVISION, models.CompareBodyOp("="), written.revision
)
operations = [
    models.PutOp(models.PutOpOp.PUT, "py/log", ""),
    models.GetOp(models.GetOpOp.GET, key),
    models.GetOp(models.GetOpOp.GET, "py/missing"),
]
done = post_v1_txn.sync(client=client, body=models.TxnBody([unchanged], operations))
assert done.succeeded
assert done.results[1].item.mod_revision == written.revision
assert done.results[2].item is None

first = get_v1_kv.sync(client=client, prefix="py/", limit=2)
last = get_v1_kv.sync(client=client, prefix="py/", cursor=first.next_cursor)
assert [item.key for item in first.items + last.items] == [key, "py/hits", "py/log"]
assert last.next_cursor is None

for held in (
    post_v1_locks_by_name.sync("py/lock", client=client, body=models.AcquireBody("60s")),
    post_v1_semaphores_by_name.sync("py/exports", client=client, body=models.PermitBody("60s", 1)),
):
    assert held.token > revision_min
    fence = f"{held.name}:{held.token}"
    assert put(x_raft_kv_fence=fence).key == key
    renewed = post_v1_locks_by_name_keepalive.sync(held.name, client=client, token=held.token)
    assert renewed.token == held.token
    assert delete_v1_locks_by_name.sync(held.name, client=client, token=held.token).released
    assert put(x_raft_kv_fence=fence).code == "lock_lost"

assert get_v1_status.sync(client=client).revision > revision_min
assert len(get_v1_cluster.sync(client=client).members) == 1
assert delete_v1_kv.sync(client=client, prefix="py/").deleted == 3
