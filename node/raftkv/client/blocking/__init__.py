"""The background thread of `SyncClient`, and the wrappers of the objects that live in it."""
