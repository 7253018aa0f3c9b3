"""`raftkv top`: rows, events, key bindings and failover."""

import asyncio
from typing import Any

import pytest
from click.testing import CliRunner
from rich.text import Text
from textual.widgets import DataTable, RichLog, Static
from yarl import URL

from raftkv.cli.cluster.top import Poller
from raftkv.cli.cluster.top_app import Top
from raftkv.cli.cluster.view import (
    Event,
    History,
    Sample,
    differences,
    elections_of,
    merged,
    rows_of,
    summary_of,
)
from raftkv.cli.main import main
from raftkv.client import ClientError, UnreachableError
from tests.cli.samples import NAMES, cluster, report, sample
from tests.server.http.fake_driver import FakeDriver
from tests.support.cluster import Cluster
from tests.support.dead_addresses import REFUSED


def roles(**changes: Any) -> list[str]:
    return [row.role for row in rows_of(cluster(**changes))]


def test_a_follower_shows_the_whole_cluster() -> None:
    first, _, third = rows_of(cluster())
    assert (first.role, first.lag, first.last, first.applied) == ("leader", 0, 100, 98)
    assert (third.role, third.lag, third.match) == ("follower", 40, 60)
    seen = cluster()
    seen["members"][1]["match_index"] = 105  # newer than the report
    assert rows_of(seen)[1].match == 98
    assert roles(n3=None) == ["leader", "follower", "silent"]  # has never responded
    assert rows_of(cluster(n3=None))[2].lag is None
    assert roles(n3=report(age=9.0)) == ["leader", "follower", "silent"]
    elected = {"leader": "id-n2", "leader_name": "n2", "term": 5}
    assert roles(**elected) == ["follower", "leader", "follower"]
    assert roles(**elected, n1=report("leader", age=2.0)) == ["silent", "leader", "follower"]
    none = {"leader": None, "leader_name": None}
    assert roles(**none, n2=report("pre_candidate"))[1] == "pre_candidate"


def test_the_summary_counts_the_worse_half_of_a_joint_configuration() -> None:
    def summary(**changes: Any) -> tuple[str, bool]:
        found = cluster(**changes)
        return tuple(summary_of(found, rows_of(found)))  # type: ignore[return-value]

    text, is_healthy = summary()
    assert "leader n1 · term 4 · 3 of 3 responding · fault tolerance 1" in text
    assert is_healthy
    silent = report(age=60.0)
    assert "2 of 3 responding · fault tolerance 0" in summary(n3=silent)[0]
    text, is_healthy = summary(n2=silent, n3=silent)
    assert "quorum lost" in text
    assert not is_healthy
    joint = {"joint": True, "voters": ["id-n1", "id-n2"], "voters_outgoing": ["id-n1", "id-n3"]}
    text, is_healthy = summary(**joint, n3=silent)
    assert "JOINT CHANGE" in text
    assert "quorum lost" in text
    notes = [row.note for row in rows_of(cluster(**joint))]
    assert notes == ["", "joining", "leaving"]
    assert "NO LEADER" in summary(leader=None, leader_name=None)[0]


def test_events_are_deduplicated() -> None:
    events = elections_of(cluster(), "n2", 100.0)
    assert [(event.at, event.text) for event in events] == [(95.0, "n1 leads term 4")]
    assert merged(events, elections_of(cluster(), "n2", 104.0)) == events  # a slow response
    assert (
        merged(events, elections_of(cluster(), "n3", 101.0)) == events
    )  # reported by another node
    silent = Event(200.0, "n3 is not responding")
    assert merged([*events, silent], [silent]) == [*events, silent, silent]  # it happened twice
    before, now = rows_of(cluster()), rows_of(cluster(n3=report(age=9.0)))
    assert differences(before, now, 1.0) == [Event(1.0, "n3 is not responding")]
    assert differences(now, before, 2.0) == [Event(2.0, "n3 is responding again")]
    assert differences(before, before[:2], 3.0) == [Event(3.0, "n3 was removed")]
    assert differences(before[:2], before, 4.0) == [Event(4.0, "n3 was added")]
    history = History()
    history.record(sample("n2"), now=10.0)
    history.record(sample("n3"), now=11.0)
    assert history.events[-1].text == "n2 is unreachable; polling n3"


class Nodes:
    """Fake client whose endpoints respond while they are in ``alive``."""

    def __init__(self, *alive: int) -> None:
        self.endpoints = [URL("http://127.0.0.1:7400")]
        self.alive = set(alive)
        self.polled: list[int] = []

    async def cluster(self, endpoint: URL) -> Any:
        port = endpoint.port or 0
        self.polled.append(port)
        if port not in self.alive:
            raise UnreachableError(f"cannot connect to {endpoint}")
        return cluster()

    async def status(self, endpoint: URL) -> Any:
        if endpoint.port not in self.alive:
            raise UnreachableError(f"cannot connect to {endpoint}")
        return {"name": f"n{(endpoint.port or 0) - 7399}"}


async def test_poller_fails_over_to_advertised_members() -> None:
    nodes = Nodes(7400, 7402)
    poller = Poller(nodes)  # type: ignore[arg-type]
    assert (await poller.poll()).status["name"] == "n1"
    nodes.polled.clear()
    assert (await poller.poll()).status["name"] == "n1"
    assert nodes.polled == [7400]  # only one node is polled
    nodes.alive.discard(7400)
    assert (await poller.poll()).status["name"] == "n3"
    nodes.alive = set()
    with pytest.raises(UnreachableError):
        await poller.poll()
    nodes.alive = {7401}
    assert (await poller.poll()).status["name"] == "n2"


async def test_poller_ignores_another_cluster_at_an_advertised_address() -> None:
    class Tunneled(Nodes):
        async def cluster(self, endpoint):
            return await super().cluster(endpoint) | {"cluster_id": str(endpoint.port)}

    nodes = Tunneled(7400, 7401)
    poller = Poller(nodes)
    await poller.poll()
    nodes.alive.discard(7400)
    with pytest.raises(UnreachableError):
        await poller.poll()


def names_in(app: Top) -> list[str]:
    table = app.query_one("#members", DataTable)
    return [str(table.get_row_at(number)[0]) for number in range(table.row_count)]


def text_of(app: Top, selector: str) -> str:
    return str(app.query_one(selector, Static).content)


async def test_response_during_shutdown_is_ignored() -> None:
    samples: asyncio.Queue[Sample] = asyncio.Queue()
    samples.put_nowait(sample())
    app = Top(samples.get, interval_seconds=0.02)
    async with app.run_test() as pilot:
        await pilot.pause(0.1)
        await app.screen.remove_children()
        samples.put_nowait(sample())
        (worker,) = app.workers
        await worker.wait()


@pytest.mark.long
async def test_app_shows_sorts_pauses_and_survives_errors() -> None:
    samples: asyncio.Queue[Sample | ClientError] = asyncio.Queue()
    samples.put_nowait(sample())

    async def poll() -> Sample:
        found = await samples.get()  # blocks between samples, so key presses are handled quickly
        if isinstance(found, ClientError):
            raise found
        return found

    app = Top(poll, interval_seconds=0.02)
    async with app.run_test(size=(120, 30)) as pilot:

        async def shows(selector: str, text: str) -> None:
            for _ in range(500):
                if text in text_of(app, selector):
                    return
                await pilot.pause(0.01)
            raise AssertionError(text_of(app, selector))

        await shows("#summary", "leader n1")
        await shows("#node", "from n2")
        assert names_in(app) == list(NAMES)
        for key in "s" * 8 + "r":  # sort by `behind`, descending
            await pilot.press(key)
        assert names_in(app) == ["n3", "n2", "n1"]
        label = app.query_one("#members", DataTable).ordered_columns[8].label
        assert isinstance(label, Text)
        assert label.plain == "behind ▼"
        samples.put_nowait(
            sample("n3", n1=report("leader", age=9.0), leader=None, leader_name=None)
        )
        await shows("#summary", "NO LEADER")
        assert app.query_one("#summary").has_class("bad")
        written = [line.text for line in app.query_one("#events", RichLog).lines]
        assert any("n1 is not responding" in line for line in written)
        samples.put_nowait(UnreachableError("cannot connect"))
        await shows("#summary", "NO RESPONSE")
        assert names_in(app)  # the last rows remain
        await pilot.press("p")
        await shows("#summary", "PAUSED")
        samples.put_nowait(sample())
        await pilot.press("p")
        await shows("#summary", "leader n1")
        await pilot.press("tab")
        assert app.focused is app.query_one("#events")
        before = app.theme
        await pilot.press("d")
        assert app.theme != before
        await pilot.press("q")
    assert app.return_code == 0


def test_without_a_terminal_it_prints_one_table(driver: FakeDriver) -> None:
    assert driver.members.members
    done = CliRunner().invoke(main, ["top"])
    assert done.exit_code == 0, done.output
    names = [line.split("\t")[0] for line in done.output.splitlines()]
    assert names == sorted(member.name for member in driver.members.members)
    shown = CliRunner().invoke(main, ["top", "--once", "-o", "table"])
    assert "fault tolerance" in shown.output
    assert "on disk" in shown.output
    rows = CliRunner().invoke(main, ["top", "-o", "json"])
    assert '"role"' in rows.output


@pytest.mark.process
async def test_a_single_table_from_a_follower_shows_a_dead_member(tmp_path):
    async with Cluster(tmp_path) as running:
        leader = await running.wait_leader()
        follower, dead = (node for node in running.nodes if node is not leader)
        dead.kill()
        arguments = ["top", "--once", "-o", "table", "--endpoint", follower.url]
        done = await asyncio.to_thread(CliRunner().invoke, main, arguments)
        assert "2 of 3 responding · fault tolerance 0" in done.output


def test_unreachable_cluster_exits_with_1() -> None:
    done = CliRunner().invoke(main, ["top", "--endpoint", REFUSED])
    assert done.exit_code == 1
    assert REFUSED in done.output


def test_unhealthy_member_that_responds_shows_its_cause_and_counts_as_failed() -> None:
    view = cluster()
    view["members"][0] |= {"healthy": False, "problem": "disk full", "last_contact_seconds": 0.1}
    rows = rows_of(view)
    assert [row.role != "silent" for row in rows if row.note == "disk full"] == [True]
    assert "3 of 3 responding · fault tolerance 0" in summary_of(view, rows).text
