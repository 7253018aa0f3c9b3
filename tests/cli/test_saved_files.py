"""Input files are accepted with a BOM, CRLF or UTF-16."""

import codecs
import hashlib
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.main import main
from raftkv.server.auth.access import AccessRole
from raftkv.server.auth.tokens import TokenFileError, parse_tokens
from raftkv.server.peers.peer_list import parse_named

SAVED: dict[str, Callable[[str], bytes]] = {
    "notepad": lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
    "powershell": lambda text: codecs.BOM_UTF16_LE + text.encode("utf-16-le"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
}


def raftkv(*arguments: str) -> Result:
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


@pytest.fixture(params=SAVED.values(), ids=SAVED)
def save(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[str], str]:
    def write(text: str) -> str:
        file = tmp_path / "file"
        file.write_bytes(request.param(text))
        return str(file)

    return write


def test_node_configuration(save: Callable[[str], str]) -> None:
    shown = raftkv("node", "--config", save('data = "d"\nid = "n7"\n'), "--print-config").stdout
    assert 'id = "n7"' in shown


@pytest.mark.parametrize(
    "text",
    ["then put k 'ü €'\n", '{"success":\n[{"op":"put","key":"k","value":"ü €"}], "compare": []}'],
)
def test_transactions(node, save: Callable[[str], str], text: str) -> None:
    done = raftkv("txn", save(text))
    assert done.exit_code == 0, done.stderr
    assert node.get("k") == "ü €".encode()


def test_a_token(node, save: Callable[[str], str]) -> None:
    raftkv("put", "k", "v", "--token-file", save("secret\n"))
    assert node.relay.requests[0].headers["Authorization"] == "Bearer secret"


def test_node_token_file(save: Callable[[str], str]) -> None:
    digest = hashlib.sha256(b"secret").hexdigest()
    data = Path(save(f"# für Ann\n{digest} read\n")).read_bytes()
    assert parse_tokens(data)[bytes.fromhex(digest)][0].role is AccessRole.READ


def test_environment_variables_with_a_bom(node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKV_TOKEN", "\ufeffsecret\r")
    monkeypatch.setenv("RAFTKV_ENDPOINTS", f"\ufeff{node.url}\r")
    assert raftkv("put", "k", "v").exit_code == 0
    assert node.relay.requests[0].headers["Authorization"] == "Bearer secret"
    assert parse_named("\ufeffn1=h:1,n2=h:2\r\n", "n1").own.label == "n1"


def test_only_comments_may_have_an_unknown_encoding(tmp_path: Path) -> None:
    digest = hashlib.sha256(b"secret").hexdigest()
    assert parse_tokens(f"# für Ann\n{digest} read".encode("cp1252"))
    with pytest.raises(TokenFileError, match="cannot be read: line 1 is not UTF-16"):
        parse_tokens(codecs.BOM_UTF16_LE + b"a")
    file = tmp_path / "node.toml"
    file.write_bytes('data = "d"\nid = "für"\n'.encode("cp1252"))
    refused = raftkv("node", "--config", str(file), "--print-config")
    assert refused.exit_code == 2
    assert "line 2 is not UTF-8: save the file as UTF-8" in refused.stderr.replace("\n", " ")
