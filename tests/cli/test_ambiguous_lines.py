"""A line that could mean something else fails, or says how it was read."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftkv.cli.coordination import locks
from raftkv.cli.coordination.jobs import JobResult
from raftkv.cli.main import main
from tests.cli.support import keys_of
from tests.process.security.credentials import make_authority


def raftkv(line: str) -> Result:
    return CliRunner().invoke(main, line.split(), catch_exceptions=False)


def names() -> list[str]:
    return sorted(path.name for path in Path().iterdir())


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def jobs(node, monkeypatch):
    """The name of the lock and the command line of each job that `raftkv lock` starts."""
    started = []

    async def run_job(command, variables, _lost):
        started.append((variables["RAFTKV_LOCK_NAME"], " ".join(command)))
        return JobResult(0, is_interrupted=False, survivors="")

    monkeypatch.setattr(locks, "run_job", run_job)
    return started


def test_lock_leaves_the_command_its_arguments(jobs):
    for start in ("lock n", "lock run n", "lock --ttl 1h n --wait=1s -oraw", "lock n --ttl 1h --"):
        for job in ("job -h db1 shop", "job -a --timeout 30 from to", "job -- --help -o json"):
            assert raftkv(f"{start} {job}").exit_code == 0
            assert jobs.pop() == ("n", job)


def test_lock_takes_the_options_before_the_command(node, jobs):
    assert raftkv("lock n --label nightly --ttl 1h job").stderr == ""
    assert any(b"nightly" in (each.body or b"") for each in node.relay.requests)
    for line in ("lock -n name job", "lock name --tll 1h job"):
        assert "No such option" in raftkv(line).stderr
    assert "--wait 0" in raftkv("lock -n name job").stderr
    assert "lists the subcommands" in raftkv("lock ls").stderr
    assert jobs == [("n", "job")]


def test_lock_reports_a_doubtful_reading(jobs):
    assert "--wait is passed to 'job'" in raftkv("lock n job --wait 1s").stderr
    for start in ("lock relase", "lock unlock", "lock --ttl 1h release"):
        assert "`raftkv lock release`" in raftkv(f"{start} deploy 7").stderr
        assert jobs[-1] == (start.split()[-1], "deploy 7")
    for line in ("lock n -- job --wait 1s", "lock relase -- job", "lock run release job"):
        assert raftkv(line).stderr == ""


@pytest.mark.usefixtures("node")
def test_subcommand_that_does_not_exist_writes_nothing():
    for line, hint in {
        "backup list": "raftkv backups URL",
        "backup ls --force": "raftkv backups URL",
        "backup --force verify": "raftkv backup run",
        "backup verify store.backup": "raftkv restore FILE",
        "backup list --to folder": "raftkv backups URL",
        "backup restore": "raftkv restore",
        "backup prune --keep 3": "--keep",
        "backup help": "raftkv backup --help",
        "backup run": "Missing option '--to'",
        "backup run --keep 3": "Missing option '--to'",
        "backup follow": "Missing option '--to'",
        "restore run": "Missing option '--from'",
        "backup --keep 3 run": "raftkv backup run --to URL",
        "backup --force follow": "raftkv backup follow --to URL",
        "certs show certs": "openssl",
        "certs extend certs n4": "raftkv certs --extend",
    }.items():
        refused = raftkv(line)
        assert (refused.exit_code, names()) == (2, []), line
        assert hint in refused.stderr


@pytest.mark.usefixtures("node")
def test_doubtful_name_is_used_and_reported():
    Path("status").mkdir()
    for line in ("backup save", "backup verfy", "backup status", "certs create n1", "certs n1.a.b"):
        done = raftkv(line)
        assert done.exit_code == 0
        assert f"./{line.split()[1]}" in done.stderr
    for line in (
        "backup ./list",
        "backup ./run",
        "backup nightly",
        "certs ./show",
        "certs certs n1.a.b",
    ):
        done = raftkv(line)
        assert (done.exit_code, done.stderr) == (0, "")
    assert {"run", "save", "verfy", "create", "n1.a.b", "list", "show"} < set(names())


def test_h_among_arguments_is_not_a_success(node):
    for line in ("put k -h", "put -h db1 k v", "-h db1 put k v", "lease grant -h db1 5s"):
        refused = raftkv(line)
        assert refused.exit_code == 2, line
        assert "--endpoint" in refused.stderr
    assert not keys_of(node)
    for line in ("-h", "-h put", "put -h", "put k v --help", "lock -h", "lock run -h", "wal -h"):
        assert raftkv(line).exit_code == 0, line
    assert raftkv("put k -- -h").exit_code == 0
    assert node.get("k") == b"-h"


def test_repeated_option_is_refused(node):
    node.put("a/1", b"")
    node.put("b/1", b"")
    for line, option in (
        ("del --prefix a/ --prefix b/", "--prefix"),
        ("export -f x --to y", "--to"),
    ):
        refused = raftkv(line)
        assert (refused.exit_code, keys_of(node), names()) == (2, ["a/1", "b/1"], [])
        assert f"{option} can be given only once" in refused.stderr
    assert raftkv("del --prefix a/ --timeout 9s --timeout 20s").exit_code == 0


def test_value_that_names_a_file_as_curl_does_is_refused(node):
    node.put("k", b"kept")
    Path("app.json").write_text("{}")
    for command in ("put", "append"):
        refused = raftkv(f"{command} k @app.json")
        assert (refused.exit_code, node.get("k")) == (2, b"kept")
        assert "< app.json" in refused.stderr
    assert CliRunner().invoke(main, ["put", "k", "-"], input="@app.json").exit_code == 0
    assert node.get("k") == b"@app.json"
    assert raftkv("put k @example.com").exit_code == 0


def test_tls_option_does_not_send_plain_text_to_an_endpoint_without_a_scheme(node):
    address, ca = node.url.removeprefix("http://"), make_authority(Path("certs")) / "ca.crt"
    for endpoints in (address, f"{address},https://{address}"):
        refused = raftkv(f"put k v --cacert {ca} --endpoint {endpoints}")
        assert (refused.exit_code, node.relay.requests) == (2, [])
        assert f"--endpoint https://{address}" in refused.stderr
    assert raftkv(f"put k v --cacert {ca} --endpoint {node.url}").exit_code == 0
    assert raftkv(f"put k v --endpoint {address}").exit_code == 0
