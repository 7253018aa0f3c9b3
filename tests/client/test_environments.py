"""`SyncClient` in the surroundings of real applications: forks, gevent, frozen clocks and exit."""

import subprocess
import sys

import pytest

from tests.support.dead_addresses import REFUSED

SETTINGS = """
import os, sys, threading
from dataclasses import dataclass
from raftkv.client import SyncClient

@dataclass
class Config:
    level: int = 0

client = SyncClient(sys.argv[1], timeout_seconds=60)
"""

FORK = f"""{SETTINGS}
changed = threading.Event()
client.settings("app/", Config, on_change=lambda old, new: changed.set()).open()
if (worker := os.fork()) == 0:
    os._exit(0 if changed.wait(60) else 1)  # the worker never uses the client
client.put("app/level", "1")
sys.exit(os.waitpid(worker, 0)[1] and "on_change was not called in the worker")
"""

GEVENT = f"""
from gevent import monkey; monkey.patch_all()
{SETTINGS}
import django.conf, django.db, gevent, gevent.queue

django.conf.settings.configure(
    DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}}
)
django.setup()

def query():
    return django.db.connection.cursor().execute("select 7").fetchone()[0]

seen = gevent.queue.Queue()
client.settings(
    "app/", Config, on_change=lambda old, new: seen.put((client.get("app/level").text, query()))
).open()
counts = gevent.joinall([gevent.spawn(client.increment, "n") for _ in range(5)], raise_error=True)
assert sorted(each.value for each in counts) == [1, 2, 3, 4, 5]
assert query() == 7

# A call that waits must let other greenlets run.
waiting = gevent.spawn(client.wait_for_change, "app/level", after=client.revision)
gevent.sleep(0)
client.put("app/level", "1")
assert waiting.get(timeout=60).item.text == "1"
assert seen.get(timeout=60) == ("1", 7)
client.close()
assert client.increment("n") == 6
"""

# Nothing has created gevent's hub before the first call.
FIRST_CALL = """
from gevent import monkey; monkey.patch_all()
import sys
from raftkv.client import SyncClient

client = SyncClient(sys.argv[1], timeout_seconds=60)
"""
FIRST_LOCK = f"""{FIRST_CALL}
with client.lock("jobs"), client.watch(key="k"):
    pass
"""
MANY_GREENLETS = f"""{FIRST_CALL}
client.put("k", "v")
import gevent, resource

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
calls = [gevent.spawn(client.increment, "n") for _ in range(1000)]
counts = gevent.joinall(calls, raise_error=True)
assert sorted(each.value for each in counts) == list(range(1, 1001))

# The response to a call that has timed out must not reach the next one.
with gevent.Timeout(0.05, False):
    client.wait_for_change("late", after=client.revision)
client.put("late", "v")
assert client.status()["name"]
"""

EVENTLET = f"""
import warnings; warnings.simplefilter("ignore")  # eventlet warns that it is deprecated
import eventlet; eventlet.monkey_patch()
{SETTINGS}
counts = eventlet.GreenPool().imap(client.increment, ["n"] * 5)
assert sorted(counts) == [1, 2, 3, 4, 5]

def add_one(_):
    with client.lock("jobs") as lock:
        client.put("n", str(int(client.get("n").text) + 1), fence=lock.fence)

revision = client.revision
list(eventlet.GreenPool().imap(add_one, range(5)))
with client.watch(key="n", from_revision=revision) as watch:
    assert [watch.get(60).item.text for _ in range(5)] == ["6", "7", "8", "9", "10"]
assert client.lock("held at exit", 600).acquire()
"""

# The program ends while its settings are open.
EXIT = f"""{SETTINGS}
changed = threading.Event()
client.settings("app/", Config, on_change=lambda old, new: changed.set()).open()
client.put("app/level", "1")
assert changed.wait(60)
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize(
    "program",
    [FORK, GEVENT, FIRST_LOCK, MANY_GREENLETS, EVENTLET, EXIT],
    ids=["fork", "gevent", "first lock", "many greenlets", "eventlet", "exit"],
)
def test_program_runs_without_errors(raftkv_server, program):
    url = raftkv_server.url.replace("127.0.0.1", "localhost")
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", program, url]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=100)
    assert (done.returncode, done.stderr) == (0, "")
    assert raftkv_server.client().list_locks() == []


# freezegun reads every attribute of every loaded module, which imports the lazy ones that other
# tests have left behind. So these tests run in a process of their own.
FROZEN_TIMEOUT = """
import sys, freezegun
from raftkv.client import SyncClient, UnreachableError

client = SyncClient(sys.argv[1], timeout_seconds=0.2)
with freezegun.freeze_time("2020-01-01"), client:
    try:
        client.get("a")
    except UnreachableError:
        print("timed out")
"""
FROZEN_CACHE = """
import sys, freezegun
from raftkv.client import SyncClient

with SyncClient(sys.argv[1], timeout_seconds=60) as client, client.cache("a/") as cache:
    with freezegun.freeze_time("2090-01-01"):
        print(cache.state)
"""


def output_of(program, endpoint):
    return subprocess.check_output([sys.executable, "-c", program, endpoint], text=True, timeout=60)


def test_timeouts_fire_under_a_frozen_clock():
    assert output_of(FROZEN_TIMEOUT, REFUSED) == "timed out\n"


def test_frozen_clock_does_not_age_a_cache(node):
    assert output_of(FROZEN_CACHE, node.url) == "live\n"
