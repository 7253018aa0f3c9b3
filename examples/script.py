"""Write a key, read it back, and list its prefix."""

from raftkv.client import SyncClient

client = SyncClient()  # uses RAFTKV_ENDPOINTS, or `raftkv local`
client.put("greetings/english", "hello")
item = client.get("greetings/english")
print(item.text if item else "not found")
for each in client.range("greetings/"):
    print(each.key.decode(), "=", each.text)
