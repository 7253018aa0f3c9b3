"""Decides whether an LMDB environment can be reused after a restart.

LMDB runs without syncing, so after a power loss its file may hold any mix of old and new pages,
with nothing in the file to show it. A small separate file, ``env.state``, records the circumstances
under which the environment was last opened, and whether it has been synced and closed since. The
environment is trusted after a clean close. It is also trusted if the same kernel is still running
and the volume was never unmounted, because the page cache then holds everything a killed process
wrote.

That assumes that write-back succeeds: the kernel evicts pages that it failed to write like any
others, and later reads return their old content. So the node checks for write-back errors, and
invalidates ``env.state`` whenever it exits because of a failure.

In every other case the environment is discarded and rebuilt from the snapshot and the log.
`raftkv.lmdb_store.environment` gathers the facts and does the I/O.
"""

from typing import BinaryIO, Final, Protocol

import msgspec

from raftkv.kv.engine import Engine
from raftkv.kv.records import FORMAT


class EngineInstall(Protocol):
    """A new engine being restored from an `EngineCopy` while the current one stays open.

    The caller must end it with `finish`, `switch` or `abort`.
    """

    def read_from(self, file: BinaryIO, size: int) -> None:
        """Read a copy of ``size`` bytes from ``file``. Call it once, from any thread; it blocks.

        Raises:
            OSError: The file cannot be read, or the data directory cannot be written.
            EngineError: This engine cannot use the copy.
        """

    def finish(self) -> Engine:
        """Close the current engine and replace it with this one.

        Call this from the engine's thread, after `read_from` has returned. A crash part-way leaves
        either an empty engine or this one.

        Raises:
            EngineError: The disk failed. There may be no engine now, so the node must stop.
        """

    def switch(self) -> Engine:
        """Like `finish`, but do not wait for the disk.

        The caller must then run `EngineFactory.clean_up_rewrite`. A crash before that leaves the
        previous engine.
        """

    def abort(self) -> None:
        """Discard what was read, leaving the current engine untouched."""


class EngineFactory(Protocol):
    """Opens the node's engine at startup, or creates a new one if the old one is unreliable.

    At most one engine is open: `open` and `rebuild` close the previous one. All methods raise
    `EngineError` if the disk fails.
    """

    def open(self) -> Engine:
        """Return the previous process's engine if it can be trusted, otherwise an empty one."""

    def rebuild(self, reason: str) -> Engine:
        """Replace the engine with an empty one, and log ``reason``."""

    def start_install(self) -> EngineInstall:
        """Start restoring a replacement engine from a copy. Only one install may run at a time."""

    # A rewrite (`raftkv.kv.rewrite`) calls these in order, and never during an install. The first
    # and the last wait for the disk, and may run in any thread.

    def prepare_rewrite(self) -> None:
        """Create an empty engine alongside the current one."""

    def open_rewrite(self) -> Engine:
        """Open that engine."""

    def finish_rewrite(self) -> Engine:
        """Make it the current engine, and close the previous one, which must have no open copy."""

    def abort_rewrite(self) -> None:
        """Close it instead."""

    def clean_up_rewrite(self) -> None:
        """Remove the closed engine. A crash before this returns leaves one of the two, or none."""

    def close_clean(self, engine: Engine) -> None:
        """Make ``engine`` durable, close it, and record that the next `open` may trust it."""

    def check_written(self) -> None:
        """Raise `EngineError` if write-back of the open engine has failed. This is cheap."""

    def distrust(self) -> None:
        """Make the next `open` rebuild the engine, after a failure. This never raises."""


class Circumstances(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The facts that must be unchanged for the page cache to be trusted."""

    boot_id: str  # identifies the running kernel
    device: int  # the device that holds the data file
    inode: int
    mount_nonce: str  # random, and lost when the volume is unmounted


class EnvironmentState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of ``env.state``."""

    record_format: int  # `raftkv.kv.records.FORMAT` of the process that wrote it
    is_clean: bool  # synced and closed, and not opened since
    circumstances: Circumstances  # at the time it was opened


_DECODER: Final = msgspec.json.Decoder(EnvironmentState)


def encode_state(state: EnvironmentState) -> bytes:
    """Encode ``env.state`` as one line of JSON, so that administrators can read it."""
    return msgspec.json.encode(state) + b"\n"


def decode_state(data: bytes) -> EnvironmentState | None:
    """Decode ``env.state``, or return None if it is malformed."""
    try:
        return _DECODER.decode(data)
    except ValueError:
        return None


def why_rebuild(recorded: EnvironmentState | None, present: Circumstances | None) -> str | None:
    """Return why the environment must be discarded, or None if it holds what was committed.

    Args:
        recorded: The content of ``env.state``, or None if it is missing or unreadable.
        present: The current circumstances, or None if there is no environment.
    """
    if recorded is None:
        return "env.state is missing or unreadable"
    if present is None:
        return "there is no environment"
    if recorded.record_format != FORMAT:
        return f"records have format {recorded.record_format}, this version has {FORMAT}"
    if recorded.is_clean:
        return None
    for field in Circumstances.__struct_fields__:
        was, now = getattr(recorded.circumstances, field), getattr(present, field)
        if was != now:
            return f"not closed cleanly, and the {field} changed from {was} to {now}"
    return None
