"""Parsing, use and reloading of the token file."""

import hashlib
import logging
from pathlib import Path

import pytest

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.server.auth.access import AccessRole, Grant
from raftkv.server.auth.tokens import FILE_BYTES_MAX, TokenFileError, Tokens, parse_tokens
from raftkv.server.metrics import Metrics
from raftkv.server.problems import Refused
from raftkv.server.process.reload import Reloader, WatchedFiles
from tests.server.auth.support import authenticate


def digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


HASH = digest("secret")


def test_token_file_is_parsed() -> None:
    text = f"""
# a comment
{HASH} read
{digest("w").upper()}\twrite   a%2Fb/%00\r
{digest("w")} read c
   {digest("a")} admin
"""
    assert parse_tokens(text.encode()) == {
        hashlib.sha256(b"secret").digest(): (Grant(AccessRole.READ),),
        hashlib.sha256(b"w").digest(): (
            Grant(AccessRole.WRITE, b"a/b/\0"),
            Grant(AccessRole.READ, b"c"),
        ),
        hashlib.sha256(b"a").digest(): (Grant(AccessRole.ADMIN),),
    }


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (f"{HASH} admin a/", "takes no prefix"),
        (f"{HASH} owner", "read, write or admin"),
        (f"{HASH} Read", "read, write or admin"),
        (f"{HASH}", "optional key prefix"),
        (f"{HASH} read a b", "optional key prefix"),
        (f"{HASH[:-1]} read", "SHA-256"),
        (f"{HASH[:-1]}g read", "SHA-256"),
        ("secret read", "SHA-256"),
        (f"{HASH} read a%2", "percent-encoded"),
        (f"{HASH} read a%zz", "percent-encoded"),
        (f"{HASH} read ä", "percent-encoded"),
        pytest.param(
            f"{HASH} read {'a' * (KEY_BYTES_MAX + 1)}", str(KEY_BYTES_MAX), id="long prefix"
        ),
    ],
)
def test_invalid_line_is_named_but_not_quoted(line: str, expected: str) -> None:
    with pytest.raises(TokenFileError) as caught:
        parse_tokens(f"# first\n{HASH} read\n{line}\n".encode())
    message = str(caught.value)
    assert message.startswith("line 3 of the token file: ")
    assert expected in message
    assert not any(word in message for word in line.split() if len(word) > 5)


@pytest.mark.parametrize("data", [b"", b"\n\n", b"# nobody\n"])
def test_file_without_tokens_is_rejected(data: bytes) -> None:
    with pytest.raises(TokenFileError, match="no token"):
        parse_tokens(data)


@pytest.fixture
def tokens(tmp_path: Path) -> Tokens:
    path = tmp_path / "tokens"
    path.write_text(f"{HASH} write a/\n")
    loaded = Tokens(path)
    loaded.load()
    return loaded


@pytest.mark.parametrize("line", ["Bearer secret", "bearer secret", "BEARER secret", "secret"])
def test_a_valid_token_has_its_grants(tokens: Tokens, line: str) -> None:
    assert authenticate(tokens, [line])() == (Grant(AccessRole.WRITE, b"a/"),)


@pytest.mark.parametrize(
    "lines",
    [
        (),
        ("",),
        ("Bearer",),
        ("Bearer ",),
        ("Bearer  ",),
        ("Bearer  secret",),
        ("Bearer secret ",),
        ("Bearer secret, Bearer secret",),
        ("Bearer secret", "Bearer secret"),
        ("Bearer secret", ""),
        ("Bearer Secret",),
        ("Bearer secret\n",),
        ("Bearer sécret",),
        (f"Bearer {HASH}",),
        ("Basic c2VjcmV0",),
        ("Bearer " + "a" * 65536,),
    ],
)
def test_anything_else_is_401(tokens: Tokens, lines: tuple[str, ...]) -> None:
    with pytest.raises(Refused) as caught:
        authenticate(tokens, [*lines])
    problem = caught.value.problem
    assert (problem.kind.status, problem.kind.code) == (401, "unauthenticated")
    assert "ecret" not in problem.detail


def test_revocation_affects_requests_in_progress(tokens: Tokens) -> None:
    grants = authenticate(tokens, ["Bearer secret"])
    tokens.path.write_text(f"{HASH} read b/\n")
    tokens.load()
    assert grants() == (Grant(AccessRole.READ, b"b/"),)
    tokens.path.write_text(f"{digest('other')} read\n")
    tokens.load()
    with pytest.raises(Refused) as caught:
        grants()
    assert caught.value.problem.kind.status == 401


def test_invalid_file_keeps_the_old_tokens_and_is_logged_once(
    tokens: Tokens, caplog: pytest.LogCaptureFixture
) -> None:
    metrics = Metrics()
    reloader = Reloader(metrics)
    reloader.add(WatchedFiles("tokens", (tokens.path,), tokens.load))
    value = metrics.registry.get_sample_value
    reloader.poll()
    assert value("raftkv_reload_failing", {"files": "tokens"}) == 0
    tokens.path.write_text(f"{HASH} write a/\nsecret-that-is-no-hash read\n")
    with caplog.at_level(logging.INFO):
        for _ in range(3):
            reloader.poll()
    [record] = caplog.records
    assert record.levelno == logging.ERROR
    assert "line 2 of the token file" in record.getMessage()
    assert "secret-that" not in caplog.text
    assert value("raftkv_reload_failing", {"files": "tokens"}) == 1
    assert value("raftkv_reloads_total", {"files": "tokens"}) == 0
    [warning] = (problem.message for problem in reloader.problems())
    assert "line 2" in warning
    authenticate(tokens, ["Bearer secret"])

    tokens.path.write_text(f"{digest('other')} read\n")
    reloader.poll()
    authenticate(tokens, ["Bearer other"])
    assert value("raftkv_reload_failing", {"files": "tokens"}) == 0
    assert value("raftkv_reloads_total", {"files": "tokens"}) == 1
    assert reloader.problems() == ()


def test_restoring_the_original_file_clears_the_warning(tokens: Tokens) -> None:
    reloader = Reloader(Metrics())
    reloader.add(WatchedFiles("tokens", (tokens.path,), tokens.load))
    kept = tokens.path.with_name("kept")
    tokens.path.rename(kept)
    reloader.poll()
    assert len(reloader.problems()) == 1
    kept.rename(tokens.path)
    reloader.poll()
    assert reloader.problems() == ()


def test_swapped_symlink_is_reloaded(tmp_path: Path) -> None:
    """Kubernetes updates a mounted Secret by renaming a symlink to a directory."""
    for name, token in (("v1", "one"), ("v2", "two")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "tokens").write_text(f"{digest(token)} read\n")
    (tmp_path / "..data").symlink_to("v1")
    (tmp_path / "tokens").symlink_to("..data/tokens")
    tokens = Tokens(tmp_path / "tokens")
    reloader = Reloader(Metrics())
    reloader.add(WatchedFiles("tokens", (tokens.path,), tokens.load))
    (tmp_path / "..new").symlink_to("v2")
    (tmp_path / "..new").rename(tmp_path / "..data")
    reloader.poll()
    authenticate(tokens, ["Bearer two"])
    with pytest.raises(Refused):
        authenticate(tokens, ["Bearer one"])


def test_oversized_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    with path.open("wb") as file:
        file.truncate(FILE_BYTES_MAX + 1)
    with pytest.raises(TokenFileError, match="larger than"):
        Tokens(path).load()
