"""No combination of security settings, broken files and reloads may grant more than was configured.

The cases are generated. Each resolves real `raftkv node` arguments, loads them, and tries to get in
without credentials. Either the node refuses to start, or every configured protection holds.
"""

import hashlib
import json
import shutil
import ssl
import time
from collections.abc import Callable, Iterator
from dataclasses import fields
from itertools import combinations
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli.main import main
from raftkv.cli.start import node as node_command
from raftkv.server.config.declaration import SettingsError
from raftkv.server.config.flags import Flags, parse_flags
from raftkv.server.config.settings import ServerSettings, resolve
from raftkv.server.metrics import Metrics
from raftkv.server.problems import Refused
from raftkv.server.process.security import Security, SecurityError
from raftkv.server.tls.certificates import write_ca
from raftkv.server.tls.contexts import LiveContext, TlsMode
from tests.server.auth.support import authenticate
from tests.server.tls.support import shake
from tests.support.certificates import DatedCertificate

SETTINGS = [
    field.name
    for field in fields(Flags)
    if "Path" in str(field.type) and field.name not in ("data", "runtime_dir")
]
GROUPS = [
    ("tls_cert", "tls_key"),
    ("tls_ca",),
    ("peer_tls_cert", "peer_tls_key", "peer_tls_ca"),
    ("ca_dir",),
    ("auth_token_file",),
    ("access_file",),
]
COMBINATIONS = [sum(groups, ()) for count in range(1, 7) for groups in combinations(GROUPS, count)]
DAMAGE: dict[str, Callable[[Path], object]] = {
    "missing": lambda _: None,
    "empty": Path.touch,
    "garbage": lambda path: path.write_bytes(b"\0\xff-----BEGIN CERTIFICATE-----\n" * 9),
    "unreadable": Path.mkdir,  # file modes do not stop root
}
DIGEST = hashlib.sha256(b"token").hexdigest()


class Files:
    """A valid file for each of the chosen settings."""

    def __init__(self, directory: Path, names: tuple[str, ...]) -> None:
        self.paths = {name: directory / name for name in names}
        ca = DatedCertificate.create("ca", is_ca=True)
        leaf = DatedCertificate.create("leaf", issuer=ca)
        self._content = {"cert": leaf.pem, "key": leaf.key_pem, "ca": ca.pem}
        for name in names:
            self.restore(name)

    def restore(self, name: str) -> None:
        path = self._remove(name)
        if name == "ca_dir":
            write_ca(path, (), time.time())
        elif name == "access_file":
            self.write_access(*((3, "Required") if "ca_dir" in self.paths else (0, "Optional")))
        elif name == "auth_token_file":
            path.write_text(f"{DIGEST} read\n")
        else:
            path.write_text(self._content[name.rpartition("_")[2]])

    def write_access(self, step: int, clients: str, **more: object) -> None:
        rules = {"tls": {"step": step, "clients": clients}} | (more or {"grants": []})
        self.paths["access_file"].write_text(json.dumps(rules))

    def damage(self, name: str, how: str) -> None:
        DAMAGE[how](self._remove(name))

    def _remove(self, name: str) -> Path:
        path = self.paths[name]
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
        return path

    def start(self) -> Security | None:
        flags = parse_flags(data=Path("unused"), admin_addr="127.0.0.1:7403", **self.paths)
        try:
            return load(resolve(flags, "localhost"))
        except SettingsError:
            return None


def load(settings: ServerSettings) -> Security | None:
    security = Security(settings, Metrics(), lambda _: None)
    try:
        security.load()
    except SecurityError:
        return None
    return security


def admits_anonymous(context: LiveContext) -> bool:
    if context.mode is not TlsMode.REQUIRED:
        return True
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # sends "localhost" by SNI
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    for server_name in ("localhost", None):
        try:
            shake(context, client, server_name)
        except ssl.SSLError:
            continue
        return True
    return False


def holes(security: Security, names: tuple[str, ...]) -> Iterator[str]:
    """Yield each protection that ``names`` ask for and ``security`` does not enforce."""
    clients, peers, tokens = security.clients, security.peers, security.tokens
    for context in (clients.context, clients.admin_context) if clients else (None,):
        if "tls_cert" in names and (context is None or context.mode is not TlsMode.REQUIRED):
            yield "plain text"
        if "tls_ca" in names and (context is None or admits_anonymous(context)):
            yield "no client certificate"
    needs_peer_tls = {"ca_dir", "peer_tls_ca"} & set(names)
    if needs_peer_tls and (peers is None or admits_anonymous(peers.server)):
        yield "no peer certificate"
    if {"auth_token_file", "access_file"} & set(names):
        assert tokens is not None
        for is_admin_port in (False, True):
            try:
                authenticate(tokens, [], is_admin_port=is_admin_port)
            except Refused:
                continue
            yield "no token"


def test_every_security_setting_is_covered() -> None:
    assert sorted(sum(GROUPS, ())) == sorted(SETTINGS)


def test_the_probe_finds_an_open_listener(tmp_path: Path) -> None:
    security = Files(tmp_path, ("tls_cert", "tls_key")).start()
    assert security is not None
    assert set(holes(security, ("tls_ca",))) == {"no client certificate"}


@pytest.mark.long
@pytest.mark.parametrize("names", COMBINATIONS, ids="+".join)
def test_broken_files_at_startup_and_reload(tmp_path: Path, names: tuple[str, ...]) -> None:
    files = Files(tmp_path, names)
    running = files.start()
    contradictory = {"ca_dir", "peer_tls_ca"} <= set(names) or (
        "tls_ca" in names and "tls_cert" not in names
    )
    assert (running is None) == contradictory
    if running is None:
        return
    assert not list(holes(running, names))
    healthy = running.warnings()
    for name in names:
        for how in DAMAGE:
            files.damage(name, how)
            running.poll()
            assert running.warnings() != healthy, (name, how)
            assert not list(holes(running, names)), (name, how)
            started = files.start()
            # Only an externally issued certificate may come late, beside the node's own.
            may_start = "ca_dir" in names and name in ("tls_cert", "tls_key")
            assert (started is not None) == may_start, (name, how)
            assert started is None or not list(holes(started, names)), (name, how)
        files.restore(name)
        running.poll()
        assert running.warnings() == healthy, name


@pytest.mark.long
@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.parametrize("source", ["flag", "environment", "config"])
@pytest.mark.parametrize("value", ["", "missing"])
def test_unusable_value_from_any_source_stops_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, source: str, value: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(node_command, "run", lambda settings: 0 if load(settings) else 1)
    group = next(group for group in GROUPS if name in group)
    paths = Files(tmp_path, group + ("tls_cert", "tls_key") * (name == "tls_ca")).paths

    def exit_code(value: str) -> int:
        arguments = [f"--{key.replace('_', '-')}={paths[key]}" for key in paths if key != name]
        environment = {}
        if source == "flag":
            arguments.append(f"--{name.replace('_', '-')}={value}")
        elif source == "environment":
            environment[f"RAFTKV_{name.upper()}"] = value
        else:
            Path("node.toml").write_text(f"{name} = {json.dumps(value)}")
            arguments.append("--config=node.toml")
        invoke = CliRunner(env=environment, catch_exceptions=False).invoke
        return invoke(main, ["node", "--data=unused", *arguments]).exit_code

    assert exit_code(str(paths[name])) == 0
    assert exit_code(value) != 0


@pytest.mark.long
@pytest.mark.parametrize("clients", ["Required", "Optional", "Disabled"])
@pytest.mark.parametrize("step", range(4))
def test_access_file_cannot_bypass_client_certificates(
    tmp_path: Path, step: int, clients: str
) -> None:
    names = ("ca_dir", "tls_cert", "tls_key", "tls_ca", "access_file")
    files = Files(tmp_path, names)
    running = files.start()
    assert running is not None
    files.write_access(step, clients)
    running.poll()
    assert not list(holes(running, names))
    assert (files.start() is not None) == ((step, clients) == (3, "Required"))


@pytest.mark.parametrize("step", range(4))
def test_grants_protect_the_admin_port_at_every_step(tmp_path: Path, step: int) -> None:
    files = Files(tmp_path, ("ca_dir", "access_file"))
    files.write_access(step, "Optional")
    security = files.start()
    assert security is not None
    assert "no token" not in holes(security, ("access_file",))


@pytest.mark.parametrize(
    "rules",
    [{"grant": []}, {"Grants": []}, {"grants": [{"role": "read", "sha256": DIGEST, "prefx": "a"}]}],
)
def test_misspelled_access_rule_stops_the_start(tmp_path: Path, rules: dict[str, object]) -> None:
    files = Files(tmp_path, ("access_file",))
    files.write_access(0, "Optional", **rules)
    assert files.start() is None
    files.write_access(0, "Optional", grants=[], of_a_later_version=1)
    assert files.start() is not None
