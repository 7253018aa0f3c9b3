"""Durability on macOS, with a stand-in for its `F_FULLFSYNC`."""

import errno
import fcntl
import os

import pytest

from raftkv.files.fsync import sync_data, sync_file


@pytest.mark.parametrize("sync", [sync_data, sync_file])
@pytest.mark.parametrize(
    ("failure", "expected"),
    [(None, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "error"])],
)
def test_only_an_unsupported_full_sync_falls_back(monkeypatch, sync, failure, expected):
    calls = []

    def full_sync(descriptor, command):
        assert (descriptor, command) == (7, 51)
        calls.append("full")
        if failure:
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    try:
        sync(7)
    except OSError:
        calls.append("error")
    assert calls == expected
