"""Compressed and copied etcd databases. test_etcd_snapshot.py has the tests with a real etcd."""

import gzip
import zipfile
from io import BytesIO

import pytest

from raftkv.backup import bbolt, etcd_files
from tests.process.backups.archives import restore

# The key "k" with the value "v", created at revision 2.
RECORD = (2).to_bytes(8) + b"_" + bytes(8), b"\x0a\x01k\x10\x02\x18\x02\x20\x01\x2a\x01v"


def snapshot():
    file = BytesIO()
    bbolt.write(file, {b"key": [RECORD]})
    etcd_files.append_checksum(file)
    return file.getvalue()


def zipped(*contents):
    file = BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.mkdir("folder")
        for number, content in enumerate(contents):
            archive.writestr(f"folder/{number}", content)
    return file.getvalue()


def flipped(content, at):
    return content[:at] + bytes((content[at] ^ 1,)) + content[at + 1 :]


SNAPSHOT = snapshot()
DATABASE = SNAPSHOT[:-32]
SKIP = ("--skip-hash-check",)
CASES = {
    "gzip": (gzip.compress(SNAPSHOT), (), "1 keys"),
    "zip": (zipped(b"a note", SNAPSHOT), (), "1 keys"),
    "copy": (DATABASE, SKIP, "1 keys"),
    "compressed copy": (gzip.compress(DATABASE), SKIP, "1 keys"),
    "copy with a torn meta page": (flipped(DATABASE, 4096 + 33), SKIP, "1 keys"),
    "copy without the flag": (DATABASE, (), "--skip-hash-check"),
    "truncated copy": (DATABASE[:-4096], SKIP, "truncated"),
    "damaged despite the flag": (flipped(SNAPSHOT, 9000), SKIP, "checksum does not match"),
    "truncated gzip": (gzip.compress(SNAPSHOT)[:-20], (), "cannot be unpacked"),
    "truncated zip": (zipped(SNAPSHOT)[:-40], (), "cannot be unpacked"),
    "two snapshots": (zipped(SNAPSHOT, SNAPSHOT), (), "holds 2 etcd snapshots"),
    "something else": (gzip.compress(b"text" * 100), (), "is not an etcd snapshot"),
}


@pytest.mark.parametrize("case", CASES)
def test_a_file_is_restored_or_refused_with_its_reason(tmp_path, case):
    content, options, expected = CASES[case]
    file, data = tmp_path / "file", tmp_path / "data"
    file.write_bytes(content)
    result = restore(file, data, *options)
    assert expected in result.output
    assert (result.exit_code, data.exists()) == ((0, True) if expected == "1 keys" else (1, False))
