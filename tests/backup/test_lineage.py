"""Choosing among the clusters whose backups share a folder."""

from io import BytesIO
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv.backup.errors import BackupError, NoBackupError
from raftkv.backup.repository import Manifest, Repository
from raftkv.backup.source import find_newer, open_source
from raftkv.kv.archive import Segment
from raftkv.storage.snapshots import encode_header
from raftkv.storage.trailer import encode_trailer
from raftkv.times import parse_time
from tests.backup.support import make_backup

START_MS = parse_time("2025-01-01T00:00:00Z")
HOUR_MS = 3_600_000
RESTORED = 10**12
META = make_backup()[0].meta


def add(folder: Path, cluster_id: str, hour: int, revision: int, *origin: object) -> str:
    """Store an empty backup. ``origin`` is the hour of the cluster's restore, and its ancestors."""
    meta = replace(META, cluster_id=cluster_id, revision=revision)
    content = BytesIO(encode_header(meta, 0) + encode_trailer(0, bytes(32)))
    repository = Repository(str(folder), create=True)
    path = repository.put_backup(cluster_id, revision, START_MS + hour * HOUR_MS, content)
    manifest = Manifest(0, "", cluster_id, revision, revision % 1000, "", "")
    if origin:
        restored_ms = START_MS + origin[0] * HOUR_MS
        manifest = replace(manifest, restored_ms=restored_ms, ancestors=origin[1:])
    repository.put_manifest(path, manifest)
    return repository.url_of(path)


def chosen(url: Path | str, hour: int | None = None, backups_to: Path | None = None):
    """Return the selected cluster, and the newer one that a restore would discard."""
    source = open_source(str(url), None if hour is None else START_MS + hour * HOUR_MS)
    source.content.close()
    newer = find_newer(source, backups_to and str(backups_to))
    return source.cluster_id, newer and newer.cluster_id


def refusal(folder: Path) -> str:
    with pytest.raises(BackupError) as caught:
        chosen(folder)
    assert caught.value.code == "unrelated_histories"
    return str(caught.value)


def test_an_empty_cluster_does_not_hide_the_real_one(tmp_path: Path) -> None:
    add(tmp_path, "real", 1, 500)
    add(tmp_path, "empty", 2, 0)
    message = refusal(tmp_path)
    assert f"{tmp_path}/real (cluster real, 2025-01-01T01:00:00Z" in message
    assert f"{tmp_path}/empty (cluster empty, 2025-01-01T02:00:00Z" in message
    assert message.index(", 500 keys in its last") < message.index(", 0 keys in its last")
    assert chosen(tmp_path / "real") == ("real", None)


def test_a_line_of_restored_clusters_is_one_history(tmp_path: Path) -> None:
    first = add(tmp_path, "a", 1, 500)
    add(tmp_path, "b", 3, RESTORED, 2, "a")
    add(tmp_path, "d", 6, 3 * RESTORED, 5, "a", "b", "c")  # c was never backed up
    assert chosen(tmp_path) == chosen(tmp_path, 7) == ("d", None)
    assert chosen(tmp_path, 4) == ("b", "d")
    assert chosen(tmp_path, 1) == chosen(tmp_path / "a") == chosen(first) == ("a", "d")


def test_a_second_restore_of_the_same_backup_replaces_the_first(tmp_path: Path) -> None:
    add(tmp_path, "a", 1, 500)
    add(tmp_path, "b", 3, RESTORED, 2, "a")
    add(tmp_path, "c", 5, 2 * RESTORED, 4, "a")
    assert chosen(tmp_path) == ("c", None)
    assert chosen(tmp_path / "b") == ("b", "c")


@pytest.mark.parametrize("sign_of_life", ["a backup", "an idle segment"])
def test_a_cluster_that_ran_beside_its_copy_is_never_passed_over(tmp_path, sign_of_life):
    add(tmp_path, "a", 1, 500)
    add(tmp_path, "drill", 5, RESTORED, 2, "a")
    assert chosen(tmp_path) == ("drill", None)
    if sign_of_life == "a backup":
        add(tmp_path, "a", 3, 500)
    else:
        Repository(str(tmp_path)).put_segment(Segment("a", 500, 500, ()), START_MS + 3 * HOUR_MS)
    first, second = refusal(tmp_path).split("; ")
    assert f"{tmp_path}/a (cluster a," in first
    assert first.endswith("(spec.restore.discardNewer) set to drill")
    assert second.startswith(f"{tmp_path}/drill (cluster drill,")
    assert chosen(tmp_path / "a") == ("a", "drill")
    assert chosen(tmp_path / "drill") == ("drill", None)
    assert chosen(tmp_path, 1) == ("a", "drill")  # there was only one then


@pytest.mark.parametrize("choice", [("a",), ("a", "copy")])
def test_a_choice_settles_an_overlap(tmp_path, choice):
    add(tmp_path, "a", 1, 500)
    add(tmp_path, "copy", 3, RESTORED, 2, "a")
    add(tmp_path, "a", 4, 500)
    add(tmp_path, "next", 7, 2 * RESTORED, 6, *choice)
    assert chosen(tmp_path) == ("next", None)
    assert chosen(tmp_path, 5) == (choice[-1], "next")
    add(tmp_path, "a", 8, 500)
    assert "cluster copy" not in refusal(tmp_path)


def test_a_choice_passes_over_an_empty_cluster_for_good(tmp_path):
    add(tmp_path, "real", 1, 500)
    add(tmp_path, "empty", 2, 0)
    add(tmp_path, "next", 5, RESTORED, 4, "real")
    assert chosen(tmp_path) == ("next", None)
    assert chosen(tmp_path, 3) == ("real", "next")


def test_newer_backups_are_found_in_another_folder(tmp_path: Path) -> None:
    add(tmp_path / "old", "a", 1, 500)
    assert chosen(tmp_path / "old", backups_to=tmp_path / "new") == ("a", None)
    add(tmp_path / "new", "b", 3, RESTORED, 2, "a")
    assert chosen(tmp_path / "old", backups_to=tmp_path / "new") == ("a", "b")


def test_restores_by_earlier_releases_are_recognised_by_their_revision(tmp_path: Path) -> None:
    add(tmp_path, "a", 1, 500)
    add(tmp_path, "b", 2, 10**9 + 507)
    add(tmp_path, "c", 3, 2 * 10**9 + 509)
    assert chosen(tmp_path) == ("c", None)
    add(tmp_path, "empty", 4, 1)
    refusal(tmp_path)


def test_only_a_folder_without_any_backup_counts_as_absent(tmp_path: Path) -> None:
    for folder in (tmp_path, tmp_path / "missing"):
        with pytest.raises(NoBackupError):
            chosen(folder)
    Path(add(tmp_path, "a", 1, 500)).with_suffix(".json").unlink()
    for url in (tmp_path, tmp_path / "missing" / "one.backup"):
        with pytest.raises(BackupError) as caught:
            chosen(url)
        assert not isinstance(caught.value, NoBackupError)
