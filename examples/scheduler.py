"""One scheduler among all workers and replicas of a web application.

    gunicorn --chdir examples --workers 4 'scheduler:create_flask_app()'
    uvicorn --app-dir examples --workers 4 --factory scheduler:create_fastapi_app

Every worker opens the campaign when the application starts, and closes it when that stops. With
gunicorn's --preload, the master process does so instead. The next process takes over at once after
a reload or a SIGTERM, and after the TTL if the leader is killed.

At shutdown, closing the campaign waits 30 s for the running jobs. For longer ones, raise the pod's
`terminationGracePeriodSeconds` (and gunicorn's --graceful-timeout), and wait for them yourself. The
leadership is renewed while you wait:

    running = threading.Lock()

    def lead_long_jobs(term):
        with running:
            lead(term)

    with client.election("leader/scheduler").campaign(lead_long_jobs):
        yield
    with running:  # waits until the scheduler has stopped
        client.close()
"""

import atexit
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from apscheduler.schedulers.background import BackgroundScheduler  # type: ignore[import-untyped]
from fastapi import FastAPI
from flask import Flask

from raftkv.client import Fence, SyncClient, SyncTerm

client = SyncClient()


def report(event: str) -> None:
    print(f"scheduler {os.getpid()} {event}\n", end="", flush=True)


def tick(fence: Fence) -> None:
    report("ticks")
    client.increment("ticks", fence=fence)


def lead(term: SyncTerm) -> None:
    scheduler = BackgroundScheduler()  # a new one for each term
    scheduler.add_job(tick, "interval", seconds=1, args=[term.fence])
    report("starts")
    scheduler.start()
    try:
        term.wait()  # returning would hand over, while the scheduler keeps running
    finally:
        scheduler.shutdown()  # waits for the running jobs
        report("stops")


campaign = client.election("leader/scheduler").campaign(lead, ttl_seconds=5)


def create_flask_app() -> Flask:
    campaign.open()
    atexit.register(campaign.close)
    return Flask(__name__)


def create_fastapi_app() -> FastAPI:
    # After its shutdown, uvicorn ends by the signal that it got, so `atexit` would never run.
    @asynccontextmanager
    async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
        with campaign:
            yield

    return FastAPI(lifespan=lifespan)
