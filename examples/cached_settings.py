"""Cached settings: reads come from memory, and changes arrive automatically.

The cache lags slightly, and more during an outage. Use `client.get` for decisions that must never
rely on a stale value, such as authorizing a payment.
"""

from raftkv.client import SyncCache, SyncClient


class Settings:
    """String settings under ``settings/``, with defaults."""

    def __init__(self, cache: SyncCache) -> None:
        self._cache = cache

    def get(self, name: str, default: str) -> str:
        item = self._cache.get(f"settings/{name}")
        return item.text if item else default


def main() -> None:
    """Print a setting whenever Enter is pressed."""
    with SyncClient().cache("settings/") as cache:
        settings = Settings(cache)
        while input() == "":
            print(settings.get("colour", "blue"))


if __name__ == "__main__":
    main()
