"""Write a key, read it back, and list its prefix."""

import os

from raftkv.client import SyncClient

client = SyncClient(os.environ.get("RAFTKV_ENDPOINTS", "http://127.0.0.1:7400"))
client.put("greetings/english", "hello")
item = client.get("greetings/english")
print(item.value.decode() if item else "not found")
for each in client.range("greetings/"):
    print(each.key.decode(), "=", each.value.decode())
