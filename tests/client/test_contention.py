"""Locks and elections keep their promises under faults; see `tests.client.contention`."""

import asyncio
import os
from functools import partial

import pytest

from raftkv.client import Lease, Lock, Term
from raftkv.client.blocking.held_blocks import Hold
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.calls import ClientBase
from raftkv.client.keepalive import KeptAlive, _LostEvent
from raftkv.client.locks.waiter import Waiter
from raftkv.client.runtime.home import Home
from tests.client.contention import contend

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

FAULTS = ["kill", "freeze", "silence"]
SEED = int(os.environ.get("CONTENTION_SEED", "1"))


@pytest.mark.long
def test_sample(raftkv_cluster):
    assert contend(raftkv_cluster, SEED, url_count=1, faults=FAULTS).violations == {}


@pytest.mark.own_target
@pytest.mark.parametrize("url_count", [1, 3])
def test_full_run(raftkv_cluster, url_count):
    ledger = contend(raftkv_cluster, SEED + url_count, url_count=url_count, faults=FAULTS * 4)
    assert ledger.violations == {}


async def do_nothing(*_):
    pass


def without_fence(self, request, *, fence=None, write=ClientBase._write, **options):
    return write(self, request, **options)


async def exit_silently(self, *arguments, leave=KeptAlive.__aexit__):
    self._raises = False
    await leave(self, *arguments)


async def withdraw_nothing(self):
    """Take the lock, as a grant that was already on its way does, and forget it."""
    await self._request(0.0)


def leak_task(self, task, cancel=Home.cancel):
    cancel(self, task)
    self.leaked = getattr(self, "leaked", None) or self.loop.create_task(asyncio.sleep(600))


def let_go_on_entry(self, on_entered=Hold._on_entered):
    on_entered(self)
    self.let_go()


# By the check that must catch it.
MUTANTS = {
    "lock overlap": (_LostEvent, "is_set", asyncio.Event.is_set),  # ignores the clock
    "election overlap": (Term, "is_over", property(lambda self: self._ended.is_set())),
    "silent loss": (Lock, "__aexit__", exit_silently),
    "lock fence": (ClientBase, "_write", without_fence),
    "election fence": (ClientBase, "_write", without_fence),
    "locks left": (Waiter, "withdraw", withdraw_nothing),
    "leases left": (Lease, "_undo", do_nothing),
    "tasks left": (Home, "cancel", leak_task),
    "lock collected": (Hold, "_on_entered", let_go_on_entry),
    "threads left": (LoopThread, "close", None),
}


@pytest.mark.own_target
@pytest.mark.parametrize("check", MUTANTS)
def test_mutant_is_caught(raftkv_server, monkeypatch, check):
    owner, name, replacement = MUTANTS[check]
    unclosed = []

    def keep_open(thread, closing):
        unclosed.append((thread, closing))

    with monkeypatch.context() as patch:
        patch.setattr(owner, name, keep_open if replacement is None else replacement)
        # Whether a paused holder reaches a given check is a matter of chance.
        run = partial(contend, raftkv_server, url_count=1, faults=[], cleanup_seconds=2)
        is_caught = any(check in run(SEED + attempt).violations for attempt in range(5))
    for thread, closing in unclosed:
        thread.close(closing)
    assert is_caught
