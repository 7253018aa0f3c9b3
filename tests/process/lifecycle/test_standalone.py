"""Follows docs/standalone.md, with its machines on loopback and without systemd."""

import asyncio
import os
import re
import shlex
import shutil
import ssl
import subprocess
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkv.client import Client
from tests.compatibility.programs import require
from tests.process.upgrades.released import check_out, start_with
from tests.releases import each_live_release
from tests.support.cluster import COMMAND, NodeProcess
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.long]

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "standalone.md").read_text().replace("\\\n", "")
REPLACING, _, RESTORING = PAGE.partition("## Restore from a backup")
RESTORING, _, MOVING = RESTORING.partition("## Change a member's address")
FIRST, REPLACEMENT = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)


class Machines:
    """Each machine is a directory and two ports. Its name appears only in its certificate."""

    def __init__(self, root, stack):
        self.root, self.stack = root, stack
        self.ports = {f"n{number}": (free_port(), free_port()) for number in range(1, 5)}
        self.environment = dict(os.environ)
        self.page = REPLACING  # the text whose commands are run
        self.token = "$TOKEN"
        self.command = COMMAND  # the installed release

    def localize(self, text, machine):
        for name, (client, peer) in self.ports.items():
            text = text.replace(f"{name}.example.com:7400", f"127.0.0.1:{client}")
            text = text.replace(f"{name}.example.com:7401", f"127.0.0.1:{peer}")
        text = text.replace("$TOKEN", self.token)
        text = text.replace("0.0.0.0:7400", f"127.0.0.1:{self.ports[machine][0]}")
        return re.sub("/(etc|var/lib)/raftkv", rf"{self.root / machine}/\1", text)

    def line(self, start):
        """Return the words of the page's command that has this start, to be run on n1."""
        (line,) = re.findall(rf"^    ({re.escape(start)}.*)", self.page, re.MULTILINE)
        return shlex.split(self.localize(line, "n1"))

    def run(self, start, member_id="ID"):
        """Return the output of a command of the page, or None if it fails."""
        program, *words = [member_id if word == "ID" else word for word in self.line(start)]
        programs = {"raftkv": self.command, "curl": ("curl", "-sS", "--fail")}
        command = [*programs.get(program, [program]), *words]
        done = subprocess.run(
            command,
            cwd=self.root,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        print(done.stderr)  # noqa: T201 - shown if the test fails
        return None if done.returncode else done.stdout

    async def succeed(self, start, member_id="ID"):
        async def attempt():
            output = self.run(start, member_id)
            return output is not None and [output]  # the output may be empty

        return (await until(attempt, 90, what=start))[0]

    def copy_ca(self, machine):
        shutil.copytree(self.root / "n1/etc", self.root / machine / "etc", dirs_exist_ok=True)

    def start(self, name, settings):
        file = self.root / name / "node.toml"
        file.write_text(self.localize(f'{settings}tls-names = "{name}.example.com"\n', name))
        data, log = Path(tomllib.loads(file.read_text())["data"]), self.root / f"{name}.log"
        peer = ("--peer-addr", f"127.0.0.1:{self.ports[name][1]}")
        node = NodeProcess(name, *self.ports[name], data, log, ["--config", str(file), *peer])
        node.command = self.command
        node.start()
        self.stack.callback(node.kill)
        return node

    def start_three(self):
        return {
            name: self.start(name, FIRST.replace('"n1"', f'"{name}"').replace("//n1", f"//{name}"))
            for name in ("n1", "n2", "n3")
        }

    def create_token(self):
        (commands,) = re.findall(r"(?m)^    TOKEN=.*\n(?:    .*\n)*", PAGE)
        script = ["sh", "-ec", self.localize(commands, "n1")]
        self.token = subprocess.check_output(script, text=True).strip()

    async def set_up(self):
        assert self.run("raftkv certs /etc")
        self.create_token()
        self.copy_ca("n2")
        self.copy_ca("n3")
        nodes = self.start_three()
        await self.succeed("curl")
        return nodes

    def export(self):
        self.environment |= dict(word.split("=") for word in self.line("export")[1:])

    async def add_member(self):
        async def new_status():
            status = self.run("raftkv status")
            return status if status and "uninitialised" in status else None

        self.export()
        status = await until(new_status, 90, what="the new node has an ID")
        (member_id,) = set(re.findall(r'"member_id": ?"(\w+)"', status))
        await self.succeed("raftkv members add", member_id)

    async def wait_listed(self, row):
        """Wait for a row of `raftkv members list`: name, ID, role, match, lag and health."""

        async def listed():
            return re.search(row, self.run("raftkv members list") or "", re.MULTILINE)

        await until(listed, 90, what=row)


async def test_three_machines_are_set_up_and_one_is_replaced(tmp_path):
    with ExitStack() as stack:
        machines = Machines(tmp_path, stack)
        nodes = await machines.set_up()
        nodes["n2"].kill()

        assert machines.run("raftkv certs --extend")
        machines.copy_ca("n3")
        machines.copy_ca("n4")
        machines.start("n4", REPLACEMENT)
        await machines.add_member()
        await machines.wait_listed(r"^n4\t\w+\tlearner\t\d+\t0\t(?i:true|yes)\t")
        await machines.succeed("raftkv members replace")
        nodes["n3"].kill()  # a write now needs n4
        await machines.succeed("curl")


@each_live_release
async def test_three_machines_are_upgraded_and_rolled_back_under_load(tmp_path, release):
    with ExitStack() as stack:
        machines = Machines(tmp_path, stack)
        machines.command = released = check_out(release, tmp_path / "source")
        nodes = (await machines.set_up()).values()
        urls = [f"https://127.0.0.1:{node.port}" for node in nodes]
        tls = ssl.create_default_context(cafile=tmp_path / "n1/etc/ca/ca.crt")
        options = {"ssl": tls, "token": machines.token, "timeout_seconds": 60}

        async def roll():
            for command in (COMMAND, released):
                for node, url in zip(nodes, urls, strict=True):
                    await start_with(node, command)
                    async with Client(url, prefer_leader=False, **options) as own:
                        assert (await own.get("greeting")).value == b"hello"

        async with Client(urls, **options) as client, asyncio.TaskGroup() as group:
            rolling, count = group.create_task(roll()), 0
            while not rolling.done():
                count += 1
                assert await client.increment("counter") == count
        for url in urls:
            async with Client(url, prefer_leader=False, **options) as own:
                assert (await own.get("counter")).value == b"%d" % count


async def test_a_backup_is_checked_and_three_machines_are_restored_from_it(tmp_path):
    with ExitStack() as stack:
        machines = Machines(tmp_path, stack)
        nodes = await machines.set_up()
        machines.export()
        machines.page = "    raftkv backup store.backup"
        await machines.succeed("raftkv backup")
        check_backup(machines, tmp_path / "store.backup")

        for node in nodes.values():
            node.kill()
            node.data.rename(node.data.with_suffix(".old"))
        machines.page = RESTORING
        assert machines.run("raftkv restore") is not None
        nodes = machines.start_three()
        for name in ("n2", "n3"):
            machines.page = RESTORING.replace("n2", name)
            await machines.add_member()
            await machines.wait_listed(rf"^{name}\t\w+\tfollower\t")

        nodes["n1"].kill()
        machines.page = "    raftkv get greeting --endpoint https://n3.example.com:7400"
        assert await machines.succeed("raftkv get") == "hello"


async def test_a_member_moves_to_another_address(tmp_path):
    require("etcdctl")
    with ExitStack() as stack:
        machines = Machines(tmp_path, stack)
        nodes = await machines.set_up()
        nodes["n2"].kill()

        machines.page = MOVING.replace("new.example", "n4.example")
        assert machines.run("raftkv certs --extend")
        machines.copy_ca("n3")
        (tmp_path / "n2").rename(tmp_path / "n4")
        machines.copy_ca("n4")
        moved = machines.start(
            "n4", FIRST.replace('"n1"', '"n2"').replace("//n1", "//n4").replace("=n2.", "=n4.")
        )
        logged = await until(lambda: re.search(r"member update (\w+)", moved.log.read_text()), 90)
        await machines.succeed("etcdctl", logged[1])
        nodes["n3"].kill()  # a write now needs the moved member
        machines.page = REPLACING
        await machines.succeed("curl")


async def test_all_members_move_to_other_addresses(tmp_path):
    with ExitStack() as stack:
        machines = Machines(tmp_path, stack)
        nodes = await machines.set_up()
        machines.export()
        machines.page = "    raftkv get greeting"
        await machines.succeed("raftkv get")  # n1 has the write, so its log is the latest
        for name, node in nodes.items():
            node.kill()
            machines.ports[name] = (free_port(), free_port())
        nodes = machines.start_three()
        machines.page = RESTORING
        machines.export()
        log = nodes["n1"].log
        logged = await until(lambda: re.search("`(raftkv new-cluster .*?)`", log.read_text()), 90)
        machines.page = MOVING
        assert machines.line("raftkv new-cluster") == shlex.split(logged[1])

        for node in nodes.values():
            node.kill()
        assert machines.run("raftkv new-cluster") is not None
        for name in ("n2", "n3"):
            nodes[name].data.rename(nodes[name].data.with_suffix(".old"))
        nodes = machines.start_three()
        for name in ("n2", "n3"):
            machines.page = RESTORING.replace("n2", name)
            await machines.add_member()
            await machines.wait_listed(rf"^{name}\t\w+\tfollower\t")

        nodes["n1"].kill()
        machines.page = "    raftkv get greeting --endpoint https://n3.example.com:7400"
        assert await machines.succeed("raftkv get") == "hello"


def check_backup(machines, file):
    """The check in docs/backups.md refuses a file with a flipped bit, and accepts an intact one."""
    machines.page = (DOCS / "backups.md").read_text()
    intact = file.read_bytes()
    damaged = bytearray(intact)
    damaged[len(intact) // 2] ^= 1
    file.write_bytes(damaged)
    assert machines.run("raftkv restore store.backup") is None
    file.write_bytes(intact)
    assert machines.run("raftkv restore store.backup") is not None
