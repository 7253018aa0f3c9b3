"""A sample application: a shop whose prices and opening state can be changed while it runs.

    flask --app examples/shop/shop.py run
    raftkv put shop/stock/tea 3
    raftkv put shop/settings/discount_percent 20
    curl -X POST -H 'Idempotency-Key: order-1' http://127.0.0.1:5000/orders/tea

It starts and shows prices even while RaftKV is down. `test_shop.py` tests it on a real store.
"""

from dataclasses import dataclass, field
from typing import Annotated

import msgspec
from flask import Flask, abort, request

from raftkv.client import ClientError, SyncClient, compare, op

ORDER_MEMORY_SECONDS = 86400


@dataclass(frozen=True)
class Settings:
    is_open: bool = True
    # Unlike a check in `__post_init__`, a constraint on the field cannot fail the start.
    discount_percent: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0
    prices: dict[str, int] = field(default_factory=lambda: {"tea": 400})

    def price(self, product: str) -> int:
        return self.prices[product] * (100 - self.discount_percent) // 100


def create_app(client: SyncClient | None = None) -> Flask:
    app = Flask(__name__)
    store = client or SyncClient()
    settings = store.settings(
        "shop/settings/",
        Settings,
        default=Settings(),
        on_change=lambda _old, new: app.logger.info("new settings: %s", new),
    ).open()
    app.extensions["settings"] = settings

    @app.get("/prices")
    def prices() -> dict[str, int]:
        current = settings.value  # read once, so that all fields are of one revision
        return {product: current.price(product) for product in current.prices}

    @app.post("/orders/<product>")
    def order(product: str) -> dict[str, int]:
        current = settings.value
        if product not in current.prices:
            abort(404)
        if not current.is_open:
            abort(403, "the shop is closed")
        order_id = request.headers.get("Idempotency-Key") or abort(400, "no Idempotency-Key")
        return {"price": sell(store, order_id, product, current.price(product))}

    @app.get("/health")
    def health() -> dict[str, str]:
        return {"settings": settings.state}

    @app.errorhandler(ClientError)
    def unavailable(error: ClientError) -> tuple[str, int]:
        return f"{error}\n", 503

    return app


def sell(store: SyncClient, order_id: str, product: str, price: int) -> int:
    """Take one item from the stock, at most once per order, and return the price charged."""
    stock_key, order_key = f"shop/stock/{product}", f"shop/orders/{order_id}"
    while (order := store.get(order_key)) is None:
        stock = store.get(stock_key)
        if stock is None or int(stock.text) <= 0:
            abort(409, "sold out")
        store.txn().when(
            compare.absent(order_key), compare.mod_revision(stock_key, "=", stock.mod_revision)
        ).then(
            op.increment(stock_key, -1),
            op.put(order_key, str(price), ttl_seconds=ORDER_MEMORY_SECONDS),
        ).commit()
    return int(order.text)
