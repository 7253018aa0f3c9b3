"""Converts `/v1/cluster` responses into the rows, summary and events of `raftkv top`.

The web console's equivalent is `server/console/page/model.js`.
"""

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from yarl import URL

Json = Mapping[str, Any]

# A member is shown as unresponsive after this long without a response.
SILENT_SECONDS: Final = 2.0
EVENTS_MAX: Final = 200

ROLES: Final = {
    "leader": "leader",
    "follower": "follower",
    "learner": "learner",
    "pre_candidate": "pre-candidate",
    "candidate": "candidate",
    "silent": "not answering",
    "unknown": "asking",
}


class Row(NamedTuple):
    """State of one member; unknown values are None. The field names are the JSON output."""

    name: str
    role: str  # a key of `ROLES`
    term: int | None
    last: int | None
    durable: int | None
    match: int | None
    commit: int | None
    applied: int | None
    lag: int | None  # number of the leader's entries that the member is not known to have
    heard_seconds: float | None
    note: str


class Event(NamedTuple):
    at: float  # local Unix time
    text: str
    key: str = ""  # deduplicates events that are repeated in every response


class Summary(NamedTuple):
    text: str
    is_healthy: bool


def rows_of(cluster: Json) -> list[Row]:
    """Return the members sorted by name."""
    reports = {member["id"]: member.get("report") for member in cluster["members"]}
    leader = reports.get(cluster["leader"])
    known = [leader] if leader else [report for report in reports.values() if report]
    newest = max((report["last_log_index"] for report in known), default=0)
    rows = [_row(member, cluster, newest) for member in cluster["members"]]
    return sorted(rows, key=lambda row: row.name)


def _row(member: Json, cluster: Json, newest: int) -> Row:
    report = member.get("report")
    # Prefer the report's match index, which is consistent with the other columns.
    matches = [report and report["match_index"], member.get("match_index")]
    match = next((each for each in matches if each), None)
    # A member has all entries up to its commit index, even if a new leader is not yet aware of it.
    held = max(match or 0, report["commit_index"] if report else 0)
    notes = []
    if not member["voter"] and member["role"] != "learner":
        notes.append("no vote")
    if cluster["joint"]:
        is_new, is_old = (member["id"] in cluster[each] for each in ("voters", "voters_outgoing"))
        notes += ["joining"] if is_new and not is_old else ["leaving"] if is_old > is_new else []
    if member.get("diverged"):
        notes.append("STATE DIFFERS")
    if member.get("problem"):
        notes.append(member["problem"])
    return Row(
        name=member["name"],
        role=_role(member, cluster),
        term=report and report["term"],
        last=report and report["last_log_index"],
        durable=report and report["durable_index"],
        match=match,
        commit=report and report["commit_index"],
        applied=report and report["applied_index"],
        lag=max(0, newest - held) if report or match else None,
        heard_seconds=report and report["age_seconds"],
        note=", ".join(notes),
    )


def cause_of(member: Json) -> str:
    """Return why a member is unhealthy or is not promoted, or "" if neither is known to hold."""
    problem: str = member.get("problem", "")
    return problem or ("it is not responding" if _is_silent(member) else "")


def _is_silent(member: Json) -> bool:
    # An unhealthy member may still respond, for example if its disk is full.
    contact_seconds = member.get("last_contact_seconds")
    responds = contact_seconds is not None and contact_seconds <= SILENT_SECONDS
    if member["healthy"] is False and not (responds and member.get("problem")):
        return True
    return bool(member.get("unanswered_seconds", 0.0) > SILENT_SECONDS)


def _role(member: Json, cluster: Json) -> str:
    report = member.get("report")
    waiting_seconds = member.get("unanswered_seconds", 0.0)
    if _is_silent(member):
        return "silent"
    if member["id"] == cluster["leader"]:
        return "leader"
    if not report:
        return "learner" if member["role"] == "learner" else "unknown"
    if report["role"] == "leader" and (cluster["leader"] or report["term"] < cluster["term"]):
        # A deposed leader whose report is out of date.
        return "follower" if waiting_seconds < SILENT_SECONDS / 2 else "silent"
    role: str = report["role"]
    return role


def summary_of(cluster: Json, rows: Sequence[Row]) -> Summary:
    silent = {row.name for row in rows if row.role == "silent"}
    failed = silent | {each["name"] for each in cluster["members"] if each["healthy"] is False}
    names = {member["id"]: member["name"] for member in cluster["members"]}
    halves = [half for half in (cluster["voters"], cluster["voters_outgoing"]) if half]
    spare = min(
        (sum(names.get(each) not in failed for each in half) - len(half) // 2 - 1)
        for half in halves
    ) if halves else -1  # fmt: skip
    leader = cluster["leader_name"]
    parts = [
        f"leader {leader}" if leader else "NO LEADER",
        f"term {cluster['term']}",
        f"{len(rows) - len(silent)} of {len(rows)} responding",
        "quorum lost" if spare < 0 else f"fault tolerance {spare}",
        f"configuration {cluster['config_index']}",
    ]
    if cluster["joint"]:
        parts.append("JOINT CHANGE in progress")
    return Summary(" · ".join(parts), leader is not None and spare >= 0)


def elections_of(cluster: Json, name: str, now: float) -> list[Event]:
    """Return the role changes that the node ``name`` recorded, oldest first."""
    return [
        Event(
            now - change["seconds_ago"],
            _describe(change, name),
            f"{name} {change['number']} {change['term']} {change['role']}",
        )
        for change in cluster.get("role_changes", ())
    ]


def _describe(change: Json, name: str) -> str:
    term, leader = change["term"], change["leader_name"]
    match change["role"]:
        case "leader":
            return f"{name} leads term {term}"
        case "candidate":
            return f"{name} started an election in term {term}"
        case "pre_candidate":
            return f"{name} starts a pre-vote in term {term}"
        case _:
            return f"{leader} leads term {term}" if leader else f"no leader known in term {term}"


def differences(before: Sequence[Row], now: Sequence[Row], at: float) -> list[Event]:
    """Return the membership and availability changes between two polls."""
    was = {row.name: row.role for row in before}
    events = []
    for row in now:
        old = was.pop(row.name, None)
        if old is None:
            events.append(Event(at, f"{row.name} was added"))
        elif (old == "silent") != (row.role == "silent"):
            text = "is not responding" if row.role == "silent" else "is responding again"
            events.append(Event(at, f"{row.name} {text}"))
    return [*events, *(Event(at, f"{name} was removed") for name in was)]


def merged(known: Iterable[Event], new_events: Iterable[Event]) -> list[Event]:
    """Merge two event lists in time order, dropping duplicates and the oldest events."""
    events = list(known)
    keys = {event.key for event in events}
    # Every node that is polled reports the same election.
    leads = {event.text for event in events if " leads term " in event.text}
    events += [
        event
        for event in new_events
        if not event.key or (event.key not in keys and event.text not in leads)
    ]
    return sorted(events, key=lambda event: event.at)[-EVENTS_MAX:]


HEADER: Final = (
    "member", "role", "term", "last", "on disk", "match", "commit", "applied", "behind", "heard",
    "",
)  # fmt: skip


class Sample(NamedTuple):
    """One node's view of the cluster."""

    cluster: Json
    status: Json
    endpoint: URL


#: Polls any available node. Raises ClientError if none responds.
PollFunction = Callable[[], Awaitable[Sample]]


def cells(row: Row) -> tuple[object, ...]:
    heard = row.heard_seconds
    age = None if heard is None else "now" if heard < 1 else f"{heard:.0f} s ago"
    return (
        row.name, ROLES.get(row.role, row.role), row.term, row.last, row.durable, row.match,
        row.commit, row.applied, row.lag, age, row.note,
    )  # fmt: skip


class History:
    """The latest rows, and the events observed so far."""

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.events: list[Event] = []
        self._source: str | None = None

    def record(self, sample: Sample, now: float | None = None) -> None:
        now = time.time() if now is None else now
        rows = rows_of(sample.cluster)
        name = sample.status["name"]
        new_events = elections_of(sample.cluster, name, now)
        if self._source is not None:
            new_events += differences(self.rows, rows, now)
            if name != self._source:
                new_events.append(Event(now, f"{self._source} is unreachable; polling {name}"))
        self._source = name
        self.rows = rows
        self.events = merged(self.events, new_events)
