"""Files of keys, and the encryption of streams and small objects."""

import base64
import errno
import os
import threading
from io import BytesIO
from random import Random

import pytest

from raftkv.backup.encryption import NO_KEYS, Keys, generate_key
from raftkv.backup.errors import BackupError
from tests.support.keys import add_key

AGE_CHUNK_BYTES = 64 << 10
AGE_TAG_BYTES = 16


@pytest.fixture
def keys(tmp_path):
    return Keys(add_key(tmp_path / "keys"))


@pytest.fixture(autouse=True)
def no_thread_remains():
    yield
    assert "raftkv-encryption" not in [each.name for each in threading.enumerate()]


@pytest.mark.parametrize("size", [0, 1, AGE_CHUNK_BYTES, AGE_CHUNK_BYTES + 1, 7 << 20])
def test_a_stream_in_chunks_of_any_size_comes_back(keys, tmp_path, size):
    random = Random(size)
    content, stored = random.randbytes(size), BytesIO()
    source = BytesIO(content)
    with keys.encrypting(stored.write) as write:
        while source.tell() < size:
            write(source.read(random.choice((0, 1, 9000, 300_000))))
    assert keys.decrypt(stored.getvalue(), "x") == content
    with keys.decrypted(stored, "x", tmp_path) as copy:
        copy.seek(0)
        assert copy.read() == content
        assert [each.name for each in tmp_path.iterdir()] == ["keys"]
    assert stored.closed


def test_plain_objects_need_no_key_and_no_copy(keys):
    assert NO_KEYS.encrypt(b"plain") == b"plain"
    for each in (keys, NO_KEYS):
        file = BytesIO(b"plain")
        assert each.decrypted(file, "x", None) is file
        assert each.decrypt(b"plain", "x") == b"plain"


def test_the_first_key_encrypts_and_all_decrypt(keys, tmp_path):
    (tmp_path / "old").write_text((tmp_path / "keys").read_text())
    before = keys.encrypt(b"before")
    add_key(tmp_path / "keys")
    after = keys.encrypt(b"after")
    assert (keys.decrypt(before, "x"), keys.decrypt(after, "x")) == (b"before", b"after")
    with pytest.raises(BackupError, match=r"x is encrypted, and no key in .*old fits"):
        Keys(str(tmp_path / "old")).decrypt(after, "x")


def test_a_wrong_key_is_reported_without_reading_the_whole_object(keys, tmp_path):
    class Recording(BytesIO):
        def close(self):
            pass

    stored = Recording(keys.encrypt(bytes(20 << 20)))
    with pytest.raises(BackupError, match="no key"):
        Keys(add_key(tmp_path / "other")).decrypted(stored, "x", tmp_path)
    assert stored.tell() < 10 << 20


@pytest.mark.parametrize(
    "form", ["{}", "{}\r\n", "\ufeff{}\n", "# created: today\n# public key: age1x\n\n  {}  \n\n"]
)
def test_key_files_as_editors_and_age_keygen_write_them(keys, tmp_path, form):
    (tmp_path / "other").write_text(form.format((tmp_path / "keys").read_text().strip()))
    assert Keys(str(tmp_path / "other")).decrypt(keys.encrypt(b"text"), "x") == b"text"


def test_keys_may_come_from_a_pipe():
    reading, writing = os.pipe()
    os.write(writing, generate_key().encode())
    os.close(writing)
    keys = Keys(f"/dev/fd/{reading}")
    os.close(reading)
    assert keys.decrypt(keys.encrypt(b"text"), "x") == b"text"


def test_a_file_that_becomes_unusable_never_yields_plain_text(keys, tmp_path):
    (tmp_path / "keys").write_text("")
    with pytest.raises(BackupError, match="holds no encryption key"):
        keys.encrypt(b"text")
    (tmp_path / "keys").unlink()
    with pytest.raises(BackupError, match="No such file"):
        keys.encrypt(b"text")


def test_every_change_and_every_cut_is_refused(keys):
    stored = keys.encrypt(b"a small segment")
    first = len(b"age-encryption.org/")  # otherwise it counts as plain, and its reader refuses it
    for at in range(first, len(stored)):
        changed = stored[:at] + bytes((stored[at] ^ 1,)) + stored[at + 1 :]
        for damaged in (changed, stored[:at], stored + stored[at:]):
            with pytest.raises((ValueError, BackupError), match="damaged"):
                keys.decrypt(damaged, "x")


def test_a_cut_between_two_chunks_is_refused(keys):
    stored = keys.encrypt(bytes(3 * AGE_CHUNK_BYTES))
    with pytest.raises(ValueError, match="damaged or truncated"):
        keys.decrypt(stored[: -AGE_CHUNK_BYTES - AGE_TAG_BYTES], "x")


def test_an_interrupted_stream_does_not_pass_for_a_complete_one(keys):
    stored = BytesIO()

    def interrupted():
        with keys.encrypting(stored.write) as write:
            for _ in range(20):
                write(bytes(AGE_CHUNK_BYTES))
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    with pytest.raises(ValueError, match="damaged or truncated"):
        keys.decrypt(stored.getvalue(), "x")


@pytest.mark.parametrize("size", [10, 3 << 20])
def test_a_failure_of_the_last_write_is_raised(keys, size):
    """pyrage itself ignores it."""
    stored = BytesIO()

    def write_until_full(data):
        if stored.tell() + len(data) > size:
            raise OSError(errno.ENOSPC, "full")
        stored.write(data)

    with pytest.raises(OSError, match="full"), keys.encrypting(write_until_full) as write:
        write(bytes(size))


def test_failures_of_the_source_or_the_scratch_disk_are_not_damage(keys, tmp_path, monkeypatch):
    class Failing(BytesIO):
        def read(self, size):
            if self.tell():
                raise BackupError("the bucket is away")
            return super().read(size)

    with pytest.raises(BackupError, match="the bucket is away"):
        keys.decrypted(Failing(keys.encrypt(bytes(3 << 20))), "x", tmp_path)
    if os.path.exists("/dev/full"):  # noqa: PTH110
        monkeypatch.setattr("tempfile.TemporaryFile", lambda **_: open("/dev/full", "wb"))  # noqa: PTH123, SIM115
        with pytest.raises(BackupError, match=f"cannot decrypt x into {tmp_path}: No space"):
            keys.decrypted(BytesIO(keys.encrypt(b"text")), "x", tmp_path)


def test_a_missing_key_is_reported_even_without_scratch_space(keys, tmp_path):
    """A restore's pod gets its scratch volume only together with its keys."""
    with pytest.raises(BackupError, match="x is encrypted"):
        NO_KEYS.decrypted(BytesIO(keys.encrypt(b"text")), "x", tmp_path / "missing")


@pytest.mark.parametrize("start", [b"", b"\r\n"])
def test_an_armored_file_is_named_and_does_not_count_as_damaged(keys, tmp_path, start):
    armored = b"%s-----BEGIN AGE ENCRYPTED FILE-----\n%s-----END AGE ENCRYPTED FILE-----\n" % (
        start,
        base64.encodebytes(keys.encrypt(b"text")),
    )
    for each in (keys, NO_KEYS):
        with pytest.raises(BackupError, match=r"x is .* armor.*age --decrypt") as small:
            each.decrypt(armored, "x")
        with pytest.raises(BackupError, match=r"x is .* armor.*age --decrypt") as large:
            each.decrypted(BytesIO(armored), "x", tmp_path)
        assert small.type is large.type is BackupError


BODY = "q7" * 29


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        (f"AGE-SECRET-KEY-PQ-1{BODY.upper()}", "a post-quantum key"),
        (f"-----BEGIN OPENSSH PRIVATE KEY-----\n{BODY}\n", "an SSH or PEM private key"),
        (f"-----BEGIN RSA PRIVATE KEY-----\n{BODY}\n", "an SSH or PEM private key"),
        (f"age1{BODY}", "a public key"),
        (f"age1pq1{BODY}", "a public key"),
        (f"ssh-ed25519 AAAA{BODY} ann@example", "a public key"),
        (f"ecdsa-sha2-nistp256 AAAA{BODY}", "a public key"),
    ],
)
def test_a_key_of_another_kind_is_named_but_not_quoted(tmp_path, text, kind):
    (file := tmp_path / "keys").write_text(f"{generate_key()}\n{text}\n")
    with pytest.raises(BackupError, match=f"line 2 of .* is {kind}.*raftkv keygen") as in_file:
        Keys(str(file))
    with pytest.raises(BackupError, match="was given a key") as as_name:
        Keys(text)
    assert BODY not in f"{in_file.value}{as_name.value}".lower()


@pytest.mark.parametrize("name", ["age1", "age1.key", "ssh-keys"])
def test_a_file_may_be_named_like_the_start_of_a_key(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    add_key(tmp_path / name)
    assert Keys(name).is_encrypting
