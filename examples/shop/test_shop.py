"""Tests for the shop, each on a new store.

pip install raftkv flask pytest
pytest examples/shop
"""

from flask import Flask
from shop import create_app

from raftkv.client import SyncClient
from raftkv.testing import LocalCluster


def change_setting(app: Flask, client: SyncClient, name: str, value: str) -> None:
    written = client.put(f"shop/settings/{name}", value)
    app.extensions["settings"].wait_for(written.revision)


def order(app: Flask, order_id: str) -> int:
    return app.test_client().post("/orders/tea", headers={"Idempotency-Key": order_id}).status_code


def test_prices_follow_valid_settings(raftkv_client: SyncClient) -> None:
    app = create_app()  # finds the test's store through RAFTKV_ENDPOINTS
    assert app.test_client().get("/prices").json == {"tea": 400}
    change_setting(app, raftkv_client, "discount_percent", "25")
    assert app.test_client().get("/prices").json == {"tea": 300}
    change_setting(app, raftkv_client, "discount_percent", "250")
    assert app.test_client().get("/prices").json == {"tea": 300}


def test_starts_with_the_valid_settings(raftkv_client: SyncClient) -> None:
    raftkv_client.put("shop/settings/prices/tea", "500")
    raftkv_client.put("shop/settings/discount_percent", "250")
    assert create_app(raftkv_client).test_client().get("/prices").json == {"tea": 500}


def test_each_order_takes_one_item(raftkv_client: SyncClient) -> None:
    app = create_app(raftkv_client)
    raftkv_client.put("shop/stock/tea", "2")
    assert [order(app, order_id) for order_id in "aabc"] == [200, 200, 200, 409]
    change_setting(app, raftkv_client, "is_open", "no")
    assert order(app, "d") == 403


def test_orders_continue_when_the_leader_fails(raftkv_cluster: LocalCluster) -> None:
    client = raftkv_cluster.client()
    app = create_app(client)
    client.put("shop/stock/tea", "1")
    raftkv_cluster.leader().stop()
    assert order(app, "a") == 200


def test_starts_while_the_store_is_down(raftkv_server: LocalCluster) -> None:
    raftkv_server.nodes[0].stop()
    app = create_app(raftkv_server.client(timeout_seconds=0.2))
    assert app.test_client().get("/prices").json == {"tea": 400}
    assert app.test_client().get("/health").json == {"settings": "stale"}
    assert order(app, "a") == 503
