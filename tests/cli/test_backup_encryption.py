"""Encrypted backups and archives, through the commands that write and read them."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.backup import restore
from raftkv.backup.encryption import AGE_MAGIC, Keys, generate_key
from raftkv.backup.repository import Repository
from raftkv.times import format_time
from tests.cli.support import RAFTKV, raftkv, store
from tests.process.backups.archives import NEW_NODE, archiver
from tests.process.chaos.copies import restored_state
from tests.support.keys import add_key
from tests.support.s3 import bucket

__all__ = ["bucket"]

pytestmark = pytest.mark.long

SECRETS = {b"secret key %d" % number: b"secret value" * 1000 for number in range(20)}


@pytest.fixture(autouse=True)
def filled(node):
    store(node, SECRETS)


@pytest.fixture
def keys(tmp_path):
    return "--encryption-keys", add_key(tmp_path / "keys")


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "backups"


def succeeds(*arguments, **options):
    done = raftkv(*arguments, **options)
    assert done.exit_code == 0, done.stderr
    return done.stdout


def back_up(to, *options):
    return json.loads(succeeds("backup", "run", "--to", to, *options))


def restored(source, data, *options, **others):
    succeeds("restore", source, "--data", data, *NEW_NODE, *options, **others)
    values = {key: item[0] for key, item in restored_state(data).items()}
    shutil.rmtree(data)
    return values


def refusal(source, data, *options):
    done = raftkv("restore", source, "--data", data, *NEW_NODE, *options)
    assert done.exit_code == 1
    assert not data.exists()
    return done.stderr


def archive(node, folder, items, *options):
    """Return the segment that holds the last of the changes."""
    with archiver(node.direct_url, folder, *options):
        store(node, items)
    found = Repository(str(folder)).scan().segments
    return next(folder / each.path for each in found if each.after < each.last == node.revision)


def files(folder):
    return {each: each.read_bytes() for each in folder.rglob("*") if each.is_file()}


# ---- ordinary use ---------------------------------------------------------------------------


def test_keygen_prints_a_new_key(tmp_path):
    first, second = succeeds("keygen"), succeeds("keygen")
    assert first != second
    (tmp_path / "both").write_text(first + second)
    assert Keys(str(tmp_path / "both")).is_encrypting


def test_a_file_a_directory_and_a_stream(tmp_path, folder, keys):
    file, data = tmp_path / "one.backup", tmp_path / "data"
    result = json.loads(succeeds("backup", file, *keys, "-o", "json"))
    assert result["size_bytes"] == file.stat().st_size
    succeeds("backup", f"{folder}/", *keys)
    streamed = raftkv("backup", "-", *keys).stdout_bytes
    for content in (file.read_bytes(), *files(folder).values(), streamed):
        assert content.startswith(AGE_MAGIC)
        assert b"secret" not in content
    assert restored(file, data, *keys) == restored(folder, data, *keys) == SECRETS
    assert restored("-", data, *keys, stdin=streamed) == SECRETS
    data.mkdir()
    assert restored(file, data, *keys) == SECRETS
    assert "20 keys" in succeeds("to-etcd", folder, tmp_path / "etcd.db", *keys)


@pytest.mark.skipif(os.geteuid() == 0, reason="root can enter any directory")
def test_a_restore_below_a_directory_that_the_user_cannot_enter(tmp_path, monkeypatch, keys):
    """As with `sudo -u raftkv` in an administrator's home."""
    (tmp_path / "home" / "work").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "home" / "work")
    succeeds("backup", "plain")
    succeeds("backup", "encrypted", *keys)
    (tmp_path / "home").chmod(0)
    try:
        for name in ("plain", "encrypted"):
            assert "20 keys" in succeeds("restore", name, "--data", f"{name}.d", *NEW_NODE, *keys)
    finally:
        (tmp_path / "home").chmod(0o700)


def test_the_decrypted_file_is_closed_before_the_new_snapshot_needs_its_space(
    tmp_path, folder, keys, monkeypatch
):
    def load(source, *arguments):
        sources.append(source)
        return load_backup(source, *arguments)

    def write(*arguments):
        assert [source.closed for source in sources] == [True]
        return write_snapshot(*arguments)

    back_up(folder, *keys)
    sources, load_backup, write_snapshot = [], restore.load_backup, restore.write_snapshot
    monkeypatch.setattr(restore, "load_backup", load)
    monkeypatch.setattr(restore, "write_snapshot", write)
    assert restored(folder, tmp_path / "data", *keys) == SECRETS


def test_a_damaged_backup_is_refused_even_if_its_encryption_is_intact(tmp_path, keys):
    plain = raftkv("backup", "-").stdout_bytes.replace(b"secret value", b"forged value", 1)
    (tmp_path / "file").write_bytes(Keys(keys[1]).encrypt(plain))
    assert "hash does not match" in refusal(tmp_path / "file", tmp_path / "data", *keys)


def test_a_bucket_holds_no_key_and_no_value(tmp_path, node, bucket, keys, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENCRYPTION_KEYS", keys[1])
    result = back_up(bucket)
    with archiver(node.direct_url, bucket):
        store(node, {b"secret later": b"secret"})
    repository = Repository(bucket)
    backups, segments = repository.scan()
    assert [each.size_bytes for each in backups] == [result["size_bytes"]]
    for path in (*(e.path for e in (*backups, *segments)), backups[0].path[:-6] + "json"):
        assert b"secret" not in repository.read(path)
    assert restored(bucket, tmp_path / "data") == SECRETS | {b"secret later": b"secret"}


def test_turning_it_on_and_rotating_leave_no_gap(tmp_path, node, folder, keys):
    expected, states = dict(SECRETS), []

    def write(key):
        store(node, {key: b""})
        expected[key] = b""

    def remember():
        newest = max(each.until_ms for each in Repository(str(folder)).scan().segments)
        states.append((format_time(newest), dict(expected)))

    with archiver(node.direct_url, folder) as plain:
        write(b"plain")
        with archiver(node.direct_url, folder, *keys):
            write(b"both")
            plain.terminate()
            assert plain.wait(60) == 0
            remember()
            write(b"first key")
    remember()
    shutil.copy(keys[1], tmp_path / "first")
    with archiver(node.direct_url, folder, *keys):
        add_key(Path(keys[1]))
        write(b"second key")
    remember()
    (listed,) = json.loads(succeeds("backups", folder, "-o", "json"))
    assert len(listed["moments"]) == 1
    data = tmp_path / "data"
    for time, state in states:
        assert restored(folder, data, *keys, "--before", time) == state
    assert "no key in" in refusal(folder, data, "--encryption-keys", tmp_path / "first")


def test_verification_decrypts_what_is_stored(folder, keys, monkeypatch):
    put = Repository.put_backup

    def put_damaged(*arguments):
        path = put(*arguments)
        with (folder / path).open("r+b") as file:
            file.seek(5000)
            file.write(b"damaged")
        return path

    monkeypatch.setattr(Repository, "put_backup", put_damaged)
    done = raftkv("backup", "run", "--to", folder, *keys)
    assert done.exit_code == 1
    assert "failed: the encrypted content is damaged" in done.stderr
    assert not files(folder)


@pytest.mark.skipif(not shutil.which("age"), reason="age is not installed")
def test_age_decrypts_a_backup_and_its_segments_with_a_key_of_its_own(tmp_path, node, folder):
    key_file = tmp_path / "from-age"
    subprocess.run(["age-keygen", "-o", key_file], check=True, capture_output=True)
    archive(node, folder, {b"later": b""}, "--encryption-keys", key_file)
    add_key(key_file)
    with (tmp_path / "plain").open("wb") as plain:
        for each in (*folder.rglob("*.backup"), *sorted(folder.rglob("*.changes"))):
            subprocess.run(["age", "--decrypt", "-i", key_file, each], stdout=plain, check=True)
    assert restored(tmp_path / "plain", tmp_path / "data") == SECRETS | {b"later": b""}


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
def test_a_failed_write_fails_the_backup(keys):
    for options in ((), keys):
        with open("/dev/full", "wb") as full:  # noqa: PTH123
            command = [*RAFTKV, "backup", "-", *options]
            done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, check=False)
        assert done.returncode == 1
        assert done.stderr.decode().endswith(": no space left on device\n")


# ---- no key, or none that fits --------------------------------------------------------------


@pytest.fixture(params=["no key", "a wrong key"])
def unfit(request, tmp_path):
    return () if request.param == "no key" else ("--encryption-keys", add_key(tmp_path / "wrong"))


def test_an_older_plain_backup_is_neither_restored_nor_suggested(
    tmp_path, node, folder, keys, unfit
):
    plain = back_up(folder)["url"]
    store(node, {b"later": b""})
    encrypted = back_up(folder, *keys)["url"]
    for source in (folder, encrypted):
        error = refusal(source, tmp_path / "data", *unfit)
        assert f"{encrypted} is encrypted" in error
        assert plain not in error
    done = raftkv("to-etcd", folder, tmp_path / "etcd.db", *unfit)
    assert (done.exit_code, f"{encrypted} is encrypted" in done.stderr) == (1, True)
    assert restored(plain, tmp_path / "data", *unfit) == SECRETS


def test_a_restore_does_not_stop_short_of_an_encrypted_segment(tmp_path, node, folder, keys, unfit):
    back_up(folder)
    segment = archive(node, folder, {b"later": b""}, *keys)
    error = refusal(folder, tmp_path / "data", *unfit)
    assert f"{segment} is encrypted" in error
    assert "last restorable time" not in error


def test_listing_and_retention_treat_them_like_any_other_backup(node, folder, keys, unfit):
    first = back_up(folder, *keys)["url"]
    archive(node, folder, {b"later": b""}, *keys)
    before = files(folder)
    assert back_up(folder, "--keep", "2", "--allow-unencrypted", *unfit)["removed"] == []
    assert before.items() <= files(folder).items()
    listed = json.loads(succeeds("backups", folder, "-o", "json"))
    assert [each["verified"] for each in listed] == [True, True]
    assert back_up(folder, "--keep", "2", "--allow-unencrypted", *unfit)["removed"] == [first]


# ---- damage ---------------------------------------------------------------------------------

DAMAGE = {
    "first byte": lambda content: b"x" + content[1:],
    "header": lambda content: content[:40] + b"!" + content[41:],
    "body": lambda content: content[:-20] + bytes((content[-20] ^ 1,)) + content[-19:],
    "cut": lambda content: content[:-1],
    "empty": lambda _content: b"",
}


@pytest.mark.parametrize("suffix", ["backup", "changes"])
def test_a_changed_or_truncated_object_is_refused(tmp_path, node, folder, keys, suffix):
    segment = archive(node, folder, {b"later": b""}, *keys)
    file = segment if suffix == "changes" else next(folder.rglob("*.backup"))
    content = file.read_bytes()
    for name, damage in DAMAGE.items():
        file.write_bytes(damage(content))
        assert str(file) in refusal(folder, tmp_path / "data", *keys), name


def test_an_object_under_the_name_of_another_is_refused(tmp_path, node, folder, keys):
    first, second = (archive(node, folder, {key: b""}, *keys) for key in (b"a", b"b"))
    shutil.copy(first, second)
    assert "does not match its name" in refusal(folder, tmp_path / "data", *keys)
    (older,) = folder.rglob("*.backup")
    shutil.copy(older, back_up(folder, *keys)["url"])
    assert "does not match its name" in refusal(folder, tmp_path / "data", *keys)


# ---- an unusable file of keys ---------------------------------------------------------------

KEY = generate_key()


@pytest.mark.parametrize("how", ["flag", "variable"])
@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("keys", None, "cannot read the encryption keys in keys: No such file"),
        (".", None, "Is a directory"),
        ("", None, "is empty: specify a file"),
        (KEY, None, "needs the name of a file, but was given a key"),
        ("keys", "", "keys holds no encryption key"),
        ("keys", "# only a comment\n", "keys holds no encryption key"),
        ("keys", f"{KEY[:-1]}\n{KEY}\n", "line 1 of keys is not a secret key"),
        ("keys", f"{KEY}\n\n{KEY}{KEY}\n", "line 3 of keys is not a secret key"),
    ],
    ids=["missing", "directory", "no name", "a key", "empty", "comment", "short", "joined"],
)
def test_an_unusable_key_file_fails_before_anything_is_written(
    tmp_path, monkeypatch, *, how, name, content, message
):
    source, work = back_up(tmp_path / "plain")["url"], tmp_path / "work"
    work.mkdir()
    monkeypatch.chdir(work)
    if content is not None:
        Path(name).write_text(content)
    if how == "variable":
        monkeypatch.setenv("RAFTKV_ENCRYPTION_KEYS", name)
    before, report = os.listdir(), tmp_path / "report"  # noqa: PTH208
    for command in (
        ("backup", "file"),
        ("backup", "directory/"),
        ("backup", "-"),
        ("backup", "run", "--to", "folder", "--report", report),
        ("backup", "follow", "--to", "folder", "--report", report),
        ("restore", source, "--data", "data", *NEW_NODE),
        ("restore", "run", "--from", "missing", "--if-present", "--report", report),
        ("to-etcd", source, "etcd.db"),
    ):
        report.unlink(missing_ok=True)
        done = raftkv(*command, *(("--encryption-keys", name) if how == "flag" else ()))
        assert (done.exit_code, done.stdout) == (1, ""), command
        assert message in done.stderr
        assert KEY[16:40] not in done.stderr
        assert os.listdir() == before  # noqa: PTH208
        assert report not in command or message in json.loads(report.read_text())["error"]


@pytest.mark.parametrize(
    "command",
    ["run --to {} --keep 1", "follow --to {}", "{}/ --keep 1", "{}/one.backup --force"],
)
def test_plain_text_does_not_follow_an_encrypted_backup_unasked(node, folder, keys, command):
    arguments = ("backup", *command.format(folder).split())
    is_archiver = "follow" in arguments
    folder.mkdir()
    succeeds(*(("backup", "run", "--to", folder) if is_archiver else arguments), *keys)
    before = files(folder)
    refused = raftkv(*arguments)
    assert (refused.exit_code, files(folder)) == (1, before)
    assert "is encrypted, but no key is given" in refused.stderr
    store(node, {b"later": b""})
    if is_archiver:
        archive(node, folder, {b"k": b""}, "--allow-unencrypted")
    else:
        succeeds(*arguments, "--allow-unencrypted")
        succeeds(*arguments)


def test_the_listing_shows_what_is_encrypted(node, folder, keys):
    assert back_up(folder)["encrypted"] is False
    with archiver(node.direct_url, folder):  # it continues when encryption is turned on
        store(node, {b"a": b""})
        assert back_up(folder, *keys)["encrypted"] is True
        store(node, {b"b": b""})
    first, second = json.loads(succeeds("backups", folder, "-o", "json"))
    assert (first["encrypted"], second["encrypted"]) == (False, True)
    assert second["unencrypted_segments"] > 0
    assert "yes, except " in succeeds("backups", folder, "-o", "table")
    assert restored(folder, folder.with_name("data"), *keys).keys() >= {b"a", b"b"}
