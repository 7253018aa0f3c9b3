"""The loads of a Python program. It prints one line of JSON for each, as `application_client` does.

usage: python python_program.py raftkv|etcd blocking|asyncio|script PORT SECONDS

etcd's clients need an environment of their own, so this imports nothing from the repository.
They also need a process each, because both register the same protobuf files.
"""

# ruff: noqa: PLC0415 - each environment has only its own clients

import asyncio
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from statistics import median
from time import monotonic

KEYS = [b"k/%04d" % number for number in range(1000)]
VALUE = b"x" * 256
SCRIPTS = {
    "raftkv": "from raftkv.client import SyncClient; SyncClient('127.0.0.1:{}').get('k/0001')",
    "etcd": "import pyetcd; pyetcd.client('127.0.0.1', {}).get('k/0001')",
}


def report(name, value, unit="/s"):
    print(json.dumps({"name": name, "unit": unit, "value": value}), flush=True)


def in_threads(name, threads, call, seconds):
    def work(first):
        for number in count(1):
            call(KEYS[(31 * first + number) % len(KEYS)])
            if monotonic() > started_at + seconds:
                return number
        return None

    started_at = monotonic()
    with ThreadPoolExecutor(threads) as pool:
        calls = sum(pool.map(work, range(threads)))
    report(name, calls / (monotonic() - started_at))


async def in_tasks(name, tasks, call, seconds):
    async def work(first):
        for number in count(1):
            await call(KEYS[(31 * first + number) % len(KEYS)])
            if monotonic() > started_at + seconds:
                return number
        return None

    started_at = monotonic()
    calls = sum(await asyncio.gather(*map(work, range(tasks))))
    report(name, calls / (monotonic() - started_at))


def measure_blocking(client, value_of, scan, seconds):
    def get(key):
        assert value_of(client.get(key)) == VALUE

    def put(key):
        client.put(key, VALUE)

    def list_all(_key):
        assert len(list(scan("k/"))) == len(KEYS)

    def lock(_key):
        with client.lock("job"):
            pass

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(put, KEYS))
    for threads, text in ((1, "one thread"), (16, "16 threads")):
        in_threads(f"Python: gets, {text}", threads, get, seconds)
        in_threads(f"Python: puts, {text}", threads, put, seconds)
    in_threads("Python: lists of 1,000 keys", 1, list_all, seconds)
    in_threads("Python: lock and unlock", 1, lock, seconds)


async def measure_async(client, seconds):
    async def get(key):
        assert (await client.get(key)).value == VALUE

    async with client:
        await in_tasks("Python: gets, one task", 1, get, seconds)
        await in_tasks("Python: gets, 64 tasks", 64, get, seconds)
        await in_tasks("Python: puts, 64 tasks", 64, lambda key: client.put(key, VALUE), seconds)


def measure_script(code):
    times = []
    for _ in range(5):
        started_at = monotonic()
        subprocess.run([sys.executable, "-c", code], check=True)
        times.append(monotonic() - started_at)
    report("Python: a script that starts and gets one key", 1e3 * median(times), "ms")


def main(system, style, port, seconds):
    match system, style:
        case "raftkv", "blocking":
            from raftkv.client import SyncClient

            with SyncClient(f"127.0.0.1:{port}") as client:
                measure_blocking(client, lambda item: item.value, client.range, seconds)
        case "etcd", "blocking":
            import pyetcd

            with pyetcd.client("127.0.0.1", port) as client:
                measure_blocking(client, lambda found: found[0], client.get_prefix, seconds)
        case "raftkv", "asyncio":
            from raftkv.client import Client

            asyncio.run(measure_async(Client(f"127.0.0.1:{port}"), seconds))
        case "etcd", "asyncio":
            import aetcd

            asyncio.run(measure_async(aetcd.Client("127.0.0.1", port), seconds))
        case _:
            measure_script(SCRIPTS[system].format(port))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))
