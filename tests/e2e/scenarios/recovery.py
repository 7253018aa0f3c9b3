"""Recover from the permanent loss of two of three members, using the command in the status."""

import re
import shlex
from contextlib import nullcontext
from functools import partial

from tests.e2e.kubectl import E2EError, JsonObject, NotYetError, run_command, wait_until
from tests.e2e.raft_cluster import CONTAINER, RaftCluster
from tests.e2e.scenario import Scenario, crash_scenarios
from tests.e2e.scenarios.steps import (
    lose_majority,
    machines_of,
    member_ids,
    power_controls,
    require_event,
    wait_changed,
)
from tests.e2e.suite import Suite

RECOVERY_ACTIONS = ("record-recovery", "recover")
_KEYS = 30
_COMMAND = re.compile(r"kubectl .*? -p '.*?'")
# A minute without a leader, plus the time that Kubernetes needs to notice a dead machine.
_OFFER_SECONDS = 200.0


def volumes_lost(suite: Suite, *, action: str | None = None) -> None:
    """Two pods lose their volumes. The operator may crash at ``action`` during the recovery."""
    suite.need_operator()
    cluster = _filled(suite, "halved" if action is None else f"fire-{action}")
    lose_majority(cluster, survivor=f"{cluster.name}-0")
    command = _offered_command(cluster)
    with nullcontext() if action is None else suite.operator.crashing_at(action):
        run_command(*command, environment=cluster.kubectl.environment)
    _require_recovered(cluster)
    cluster.discard()


def machines_lost(suite: Suite) -> None:
    """Two machines are powered off, and return after the recovery."""
    commands = power_controls(suite)
    if commands is None:
        return
    suite.need_operator()
    cluster = _filled(suite, "bereft")
    (operator,) = suite.operator.pods()
    home = operator["spec"]["nodeName"]
    lost = sorted(set(machines_of(cluster).values()) - {home})
    for machine in lost:
        suite.client.stay_away_from(machine)
    try:
        for machine in lost:
            commands.stop(machine)
        run_command(*_offered_command(cluster), environment=cluster.kubectl.environment)
        wait_until("it takes writes again", partial(_put_again, cluster), seconds=120)
    finally:
        for machine in lost:
            commands.start(machine)
    _require_recovered(cluster)
    suite.client.wait_back()
    cluster.discard()


def volume_reverted(suite: Suite) -> None:
    """A follower's files are replaced by older ones. It says so, and can still be the survivor."""
    suite.need_operator()
    cluster = _filled(suite, "reverted")
    pod = next(name for name in member_ids(cluster) if name != cluster.leader())
    where = ("-n", cluster.namespace)

    def run(script: str) -> str:
        return cluster.kubectl("exec", pod, "-c", CONTAINER, *where, "--", "sh", "-c", script)

    run(f"raftkv get key-{_KEYS - 1} && cd /data && mkdir copy && cp -r wal snapshots copy")
    cluster.put("later", "1")
    run("raftkv get later && cd /data && rm -r wal snapshots && mv copy/* .")
    cluster.wait_condition("Degraded", "True", "DataDeleted", seconds=60)
    if not int(run("raftkv backup --local - | wc -c")):
        raise E2EError("the member has not saved its data")
    cluster.kubectl("delete", "pod", pod, *where, seconds=90)
    cluster.wait_condition("Degraded", "True", "DataReverted", seconds=90)
    cluster.put("later", "2")
    lose_majority(cluster, survivor=pod)
    run_command(*_offered_command(cluster), environment=cluster.kubectl.environment)
    _require_recovered(cluster)
    cluster.discard()


def _filled(suite: Suite, name: str) -> RaftCluster:
    cluster = suite.cluster(name)
    cluster.apply()
    cluster.wait_settled()
    for number in range(_KEYS):
        cluster.put(f"key-{number}", str(number))
    return cluster


def _offered_command(cluster: RaftCluster) -> list[str]:
    """Wait for the command in the status, and return it verbatim."""

    def require_offer() -> JsonObject:
        found = cluster.status().get("recovery")
        if found is None:
            raise NotYetError(str(cluster.status().get("blockedBy")))
        offer: JsonObject = found
        return offer

    offer = wait_until("a way out is told", require_offer, seconds=_OFFER_SECONDS)
    require_event(cluster, "MajorityLost")
    command = _COMMAND.search(offer["message"])
    if command is None:
        raise E2EError(f"there is no command in: {offer['message']}")
    return shlex.split(command[0])


def _put_again(cluster: RaftCluster) -> None:
    try:
        cluster.put("after", "1")
    except E2EError as error:
        raise NotYetError(str(error)) from None


def _require_recovered(cluster: RaftCluster) -> None:
    """Assert a new cluster of three members with all keys."""
    cluster.wait_condition("Ready", "True", seconds=300)
    wait_changed(cluster)
    found = [cluster.get(f"key-{number}") for number in range(_KEYS)]
    if found != [str(number) for number in range(_KEYS)]:
        raise E2EError(f"of the keys there are {found}")
    if cluster.status()["bootstrap"]["recoveredFrom"] == cluster.cluster_id():
        raise E2EError("the new cluster has the id of the old one")
    cluster.put("after", "2")


LIGHT_SCENARIOS = (Scenario("majority-lost", "one patch goes on with the survivor", volumes_lost),)
LONG_SCENARIOS = (
    Scenario("machines-lost", "two of three machines are switched off", machines_lost),
    Scenario("volume-reverted", "a member with older files takes no part", volume_reverted),
    *crash_scenarios(volumes_lost, RECOVERY_ACTIONS),
)
