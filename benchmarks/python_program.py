"""The workloads of a Python program, with the input and output of `application_client`.

usage: python python_program.py raftkv|etcd blocking|asyncio PORT

etcd's clients need an environment of their own, so this imports nothing from the repository.
They also need a process each, because both register the same protobuf files.
"""

# ruff: noqa: PLC0415 - each environment has only its own clients

import asyncio
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import cycle
from time import monotonic

KEYS = [b"k/%04d" % number for number in range(1000)]
VALUE = b"x" * 256
next_key = cycle(KEYS).__next__


def report(name, unit, value, requests=0):
    found = {"name": f"Python: {name}", "unit": unit, "value": value, "requests": requests}
    print(json.dumps(found), flush=True)


def in_threads(pool, name, threads, call, seconds):
    def work(_):
        calls = 0
        while not calls or monotonic() < started_at + seconds:
            call(next_key())
            calls += 1
        return calls

    started_at = monotonic()
    calls = sum(pool.map(work, range(threads)))
    report(name, "/s", calls / (monotonic() - started_at), calls)


async def in_tasks(name, tasks, call, seconds):
    async def work(_):
        calls = 0
        while not calls or monotonic() < started_at + seconds:
            await call(next_key())
            calls += 1
        return calls

    started_at = monotonic()
    calls = sum(await asyncio.gather(*map(work, range(tasks))))
    report(name, "/s", calls / (monotonic() - started_at), calls)


def serve_blocking(client, value_of, scan):
    def get(key):
        assert value_of(client.get(key)) == VALUE

    def put(key):
        client.put(key, VALUE)

    def list_all(_key):
        assert len(list(scan("k/"))) == len(KEYS)

    def lock(_key):
        with client.lock("job"):
            pass

    def fill(_seconds):
        list(pool.map(put, KEYS))
        report("", "", 0)

    with ThreadPoolExecutor(16) as pool:
        workloads = {
            "fill": fill,
            "one-get": partial(in_threads, pool, "gets, one thread", 1, get),
            "one-put": partial(in_threads, pool, "puts, one thread", 1, put),
            "gets": partial(in_threads, pool, "gets, 16 threads", 16, get),
            "puts": partial(in_threads, pool, "puts, 16 threads", 16, put),
            "one-list": partial(in_threads, pool, "lists of 1,000 keys", 1, list_all),
            "lock": partial(in_threads, pool, "lock and unlock", 1, lock),
        }
        for name, seconds in map(str.split, sys.stdin):
            workloads[name](float(seconds))


async def serve_async(client):
    async def get(key):
        assert (await client.get(key)).value == VALUE

    workloads = {
        "gets": ("gets, 64 tasks", 64, get),
        "puts": ("puts, 64 tasks", 64, lambda key: client.put(key, VALUE)),
    }
    async with client:
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, seconds = line.split()
            await in_tasks(*workloads[name], float(seconds))


def main(system, style, port):
    match system, style:
        case "raftkv", "blocking":
            from raftkv.client import SyncClient

            with SyncClient(f"127.0.0.1:{port}") as client:
                serve_blocking(client, lambda item: item.value, client.range)
        case "etcd", "blocking":
            import pyetcd

            with pyetcd.client("127.0.0.1", port) as client:
                serve_blocking(client, lambda found: found[0], client.get_prefix)
        case "raftkv", "asyncio":
            from raftkv.client import Client

            asyncio.run(serve_async(Client(f"127.0.0.1:{port}")))
        case "etcd", "asyncio":
            import aetcd

            asyncio.run(serve_async(aetcd.Client("127.0.0.1", port)))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
