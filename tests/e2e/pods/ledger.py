"""An application that writes numbered entries forever, and prints each number once it is stored.

It repeats a failed write, so its output is exactly the list of acknowledged ones.
"""

import time

from raftkv.client import ClientError, SyncClient

KEY_PREFIX = "app/orders/ledger-"
VALUE_PREFIX = "card-number-"
_PAUSE_SECONDS = 0.25


def main() -> None:
    client, number = SyncClient(), 1
    while True:
        try:
            client.put(f"{KEY_PREFIX}{number}", f"{VALUE_PREFIX}{number}")
        except ClientError as error:
            print(f"failed: {error}")  # noqa: T201
        else:
            print(number)  # noqa: T201
            number += 1
        time.sleep(_PAUSE_SECONDS)  # noqa: TID251 - sets the rate


if __name__ == "__main__":
    main()
