"""The problem codes of certificate files, and the list of codes in the docs."""

import time
from pathlib import Path

from raftkv.node.problems import ProblemCode
from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import resolve
from raftkv.server.metrics import Metrics
from raftkv.server.process.exit_reason import ExitReason
from raftkv.server.process.security import Security
from raftkv.server.tls.certificates import read_ca, write_ca


def test_a_mismatched_key_is_an_error_only_if_no_earlier_pair_is_in_use(tmp_path):
    ca_dir, cert, key = tmp_path / "ca", tmp_path / "tls.crt", tmp_path / "tls.key"
    now = time.time()
    write_ca(ca_dir, ["n1.example"], now)
    first, second = (read_ca(ca_dir).issue("n1.example", (), now).pem for _ in range(2))
    cert.write_bytes(first)
    key.write_bytes(second)
    flags = parse_flags(data=tmp_path, ca_dir=ca_dir, tls_cert=cert, tls_key=key)
    security = Security(resolve(flags, "localhost"), Metrics(), lambda _: None, lambda: now)
    security.load()

    def problems():
        security.poll()
        return [(each.code, each.severity) for each in security.problems()]

    assert problems() == [("CertificateRejected", "error")]
    key.write_bytes(first + b"\n")
    assert problems() == []
    key.write_bytes(second + b"\n\n")
    assert problems() == [("CertificateRejected", "warning")]
    now += 30 * 86400
    assert problems()[-1] == ("CertificateInvalid", "error")


def test_every_code_is_documented():
    page = (Path(__file__).parents[2] / "docs" / "monitoring.md").read_text()
    assert [code for code in (*ProblemCode, *ExitReason) if f"`{code}`" not in page] == []
