"""What the nodes and Kubernetes report reaches a condition."""

import pytest

from raftkv.node.problems import ProblemCode
from raftkv_operator.model import pod_status
from raftkv_operator.model.observed import NodeProblem
from tests.operator.scenarios import formed, message
from tests.operator.world import World


async def test_every_code_reaches_a_condition(world: World) -> None:
    operator = await formed(world, replicas=1)
    # The first is in the condition Encrypted. The operator finds the second from all members.
    codes = {code.value for code in ProblemCode} - {"InsecureListener", "QuorumLost"}
    for code in (*sorted(codes), "FromALaterRelease"):
        for severity, ready, warning in (
            ("error", ("False", code), ("False", "NoWarnings")),
            ("warning", ("True", "AsSpecified"), ("True", code)),
        ):
            found = (NodeProblem(code=code, severity=severity, message="the details"),)
            world.nodes.problems = lambda _pod, found=found: found
            await world.step(operator)
            assert (world.condition("Ready"), world.condition("NodeWarning")) == (ready, warning)
            assert "the details" in message(world, "Degraded") + message(world, "NodeWarning")
            assert "no known problems" not in message(world, "Degraded")


async def test_a_lost_quorum_is_judged_from_all_members(world: World) -> None:
    operator = await formed(world)
    lost = (NodeProblem(code="QuorumLost", severity="error", message="no leader for 11 s"),)
    world.nodes.problems = lambda pod: lost if "-2" in str(pod) else ()
    await world.step(operator)
    assert world.condition("Degraded")[1] != "QuorumLost"
    assert world.condition("NodeWarning") == ("False", "NoWarnings")


async def test_majority_on_one_machine_is_a_warning(world: World) -> None:
    operator = await formed(world)
    for machines, expected in (("abc", "Spread"), ("aba", "SinglePointOfFailure")):
        for pod, machine in zip(world.kubernetes.of("pods"), machines, strict=True):
            pod["spec"]["nodeName"] = f"machine-{machine}"
        await world.step(operator)
        assert world.condition("SharedMachine")[1] == expected
        assert world.condition("Ready") == ("True", "AsSpecified")
    assert "2 of 3 voters run on machine-a" in message(world, "SharedMachine")


async def test_status_gives_the_steps_after_all_volumes_are_lost(world: World) -> None:
    operator = await formed(world, replicas=1, backup={"to": "s3://backups"})
    world.nodes.lose_volume("demo-0")
    await world.settle(operator)
    steps = message(world, "Ready")
    assert "kubectl -n default delete rkv demo --cascade=foreground" in steps
    assert "with spec.restore set to {}" in steps


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("raftkv", "CannotStart: port in use\n", "exited with code 1: CannotStart: port in use"),
        ("raftkv", 'starting\n{"message": "bad file"}\n', "exited with code 1: bad file"),
        ("proxy", "", "container proxy exited with code 1"),
    ],
)
def test_exit_is_explained_with_its_message(name: str, text: str, expected: str) -> None:
    container = {"name": name, "state": {"terminated": {"exitCode": 1, "message": text}}}
    for kind in ("containerStatuses", "initContainerStatuses"):
        assert pod_status.down_reason({"status": {kind: [container]}}) == expected


@pytest.mark.parametrize(
    ("sidecar", "node", "expected"),
    [
        ("ErrImagePull", "InvalidImageName", "InvalidImageName"),
        ("ErrImagePull", "ContainerCreating", "ErrImagePull"),
        ("ContainerCreating", "ErrImagePull", "ErrImagePull"),
    ],
)
def test_the_most_telling_container_explains_a_pod(sidecar: str, node: str, expected: str) -> None:
    reasons = {"agent": sidecar, "raftkv": node}
    states = [{"name": k, "state": {"waiting": {"reason": v}}} for k, v in reasons.items()]
    assert pod_status.down_reason({"status": {"containerStatuses": states}}) == expected
