"""The verdict on space, row by row. Member 1 leads."""

import pytest
from msgspec.structs import replace

from raftkv.node.messages import Chore, Level, Pressure, Volume
from raftkv.node.space.verdict import UNLIMITED_HEADROOM, Usage, headroom_of, verdict_of, volume_of
from raftkv.raft import ConfState, Member
from raftkv.raft.configuration import Quorum

CONF = ConfState(
    voters=(1, 2, 3), members=tuple(Member(each, f"n{each}", "", "") for each in (1, 2, 3))
)
WELL, FULL, SMALL = Volume(), Volume(Pressure.FULL, 0), Volume(Pressure.NONE, 400)
REWRITING = Volume(Pressure.NONE, 400, Chore.RUNNING)
SILENT = None
HALF, AT_QUOTA = Usage(1000, 500, 10), Usage(1000, 1000, 10)
LATER = HALF._replace(waited_seconds=6.0)


@pytest.mark.parametrize(
    ("usage", "volumes", "level", "limit_bytes", "members"),
    [
        (HALF, (WELL, WELL, WELL), Level.OPEN, 1000, ()),
        (HALF, (WELL, WELL, FULL), Level.OPEN, 1000, ()),
        (HALF, (WELL, WELL, SMALL), Level.OPEN, 1000, ()),
        (HALF, (SMALL, WELL, WELL), Level.OPEN, 1000, ()),
        (HALF, (WELL, SILENT, SMALL), Level.OPEN, 1000, ()),
        (HALF, (FULL, WELL, WELL), Level.WAITING, 0, (1,)),
        (HALF, (WELL, FULL, FULL), Level.WAITING, 0, (2, 3)),
        (LATER, (WELL, FULL, FULL), Level.REFUSED, 0, (2, 3)),
        (LATER, (WELL, SILENT, FULL), Level.REFUSED, 0, (3,)),
        (HALF, (WELL, SMALL, SMALL), Level.REFUSED, 400, (2, 3)),
        (HALF, (WELL, SMALL, REWRITING), Level.WAITING, 400, (2, 3)),
        (AT_QUOTA, (WELL, WELL, FULL), Level.REFUSED, 1000, ()),
        (AT_QUOTA._replace(can_compact=True), (WELL, WELL, WELL), Level.WAITING, 1000, ()),
        (HALF._replace(has_alarm=True), (WELL, WELL, WELL), Level.REFUSED, 0, ()),
    ],
)
def test_what_a_majority_can_hold_decides(usage, volumes, level, limit_bytes, members):
    responding = {number: each for number, each in enumerate(volumes, 1) if each is not SILENT}
    verdict = verdict_of(usage, CONF, 1, responding)
    assert (verdict.level, verdict.limit_bytes, verdict.members) == (level, limit_bytes, members)


@pytest.mark.parametrize(
    ("volume", "remedy"),
    [
        (FULL, "remove other files from it"),
        (SMALL, "remove other files from it, or delete keys"),
        (Volume(Pressure.FULL, 400, headroom_bytes=-1), "remove other files from it"),
    ],
)
def test_the_reason_names_the_members_and_a_remedy_that_works(volume, remedy):
    measured = replace(volume, free_bytes=300 << 20, needed_bytes=400 << 20)
    reason = verdict_of(LATER, CONF, 1, {1: WELL, 2: measured, 3: measured}).reason
    assert reason == (
        "the volume of n2 has 300 MiB free and needs more than 400 MiB, and the volume of n3 "
        "has 300 MiB free and needs more than 400 MiB, "
        "for snapshots, the log and a margin for deletes: "
        f"enlarge it, or {remedy}"
    )


@pytest.mark.parametrize(
    ("headrooms", "headroom_bytes"),
    [
        ((None, None, -5), UNLIMITED_HEADROOM),
        ((None, 100, 200), 200),
        ((50, None, None), 50),
        ((None, "silent", 100), 100),
        ((None, "silent", -5), -1),
        ((None, "silent", "silent"), UNLIMITED_HEADROOM),
    ],
)
def test_a_delete_must_fit_the_leader_and_a_majority(headrooms, headroom_bytes):
    volumes = {
        n: Volume(headroom_bytes=headroom)
        for n, headroom in enumerate(headrooms, 1)
        if headroom != "silent"
    }
    assert headroom_of(Quorum.of(CONF), 1, volumes) == headroom_bytes


def test_room_is_measured_in_margins():
    pressures = [volume_of(spare, 100, 5000, HALF).pressure for spare in (100, 99, 49, -1)]
    assert pressures == [Pressure.NONE, Pressure.TIGHT, Pressure.SHORT, Pressure.FULL]


def test_a_volume_that_is_far_from_its_capacity_has_nothing_to_report():
    assert volume_of(1000, 100, 5000, HALF) == Volume()
    assert volume_of(1000, 100, 900, HALF).capacity_bytes == 900
