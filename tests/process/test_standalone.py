"""Follows docs/standalone.md, with its machines on loopback and without systemd."""

import os
import re
import shlex
import shutil
import subprocess
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.process.cluster import COMMAND, NodeProcess, wait_until
from tests.process.ports import free_port

pytestmark = [pytest.mark.process, pytest.mark.long]

PAGE = (Path(__file__).parents[2] / "docs/standalone.md").read_text()


class Machines:
    """Each machine is a directory and two ports. Its name appears only in its certificate."""

    def __init__(self, root, stack):
        self.root, self.stack = root, stack
        self.ports = {f"n{number}": (free_port(), free_port()) for number in range(1, 5)}
        self.environment = dict(os.environ)

    def localize(self, text, machine):
        for name, (client, peer) in self.ports.items():
            text = text.replace(f"{name}.example.com:7400", f"127.0.0.1:{client}")
            text = text.replace(f"{name}.example.com:7401", f"127.0.0.1:{peer}")
        text = text.replace("0.0.0.0:7400", f"127.0.0.1:{self.ports[machine][0]}")
        return re.sub("/(etc|var/lib)/raftkv", rf"{self.root / machine}/\1", text)

    def line(self, start):
        """Return the words of the page's command that has this start, to be run on n1."""
        (line,) = re.findall(rf"^    ({re.escape(start)}.*)", PAGE, re.MULTILINE)
        return shlex.split(self.localize(line, "n1"))

    def run(self, start, member_id="ID"):
        """Return the output of a command of the page, or None if it fails."""
        program, *words = [member_id if word == "ID" else word for word in self.line(start)]
        command = [*COMMAND, *words] if program == "raftkv" else [program, "-sS", "--fail", *words]
        done = subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=60, check=False
        )
        print(done.stderr)  # noqa: T201 - shown if the test fails
        return None if done.returncode else done.stdout

    async def succeed(self, start, member_id="ID"):
        async def attempt():
            return self.run(start, member_id)

        return await wait_until(start, attempt, 90)

    def copy_ca(self, machine):
        shutil.copytree(self.root / "n1/etc", self.root / machine / "etc", dirs_exist_ok=True)

    def start(self, name, settings):
        file = self.root / name / "node.toml"
        file.write_text(self.localize(f'{settings}tls-names = "{name}.example.com"\n', name))
        data, log = Path(tomllib.loads(file.read_text())["data"]), self.root / f"{name}.log"
        peer = ("--peer-addr", f"127.0.0.1:{self.ports[name][1]}")
        node = NodeProcess(name, *self.ports[name], data, log, ["--config", str(file), *peer])
        node.start()
        self.stack.callback(node.kill)
        return node


async def test_three_machines_are_set_up_and_one_is_replaced(tmp_path):
    first, replacement = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
    with ExitStack() as stack:
        machines, nodes = Machines(tmp_path, stack), {}
        assert machines.run("raftkv certs /etc")
        machines.copy_ca("n2")
        machines.copy_ca("n3")
        for name in ("n1", "n2", "n3"):
            settings = first.replace('"n1"', f'"{name}"').replace("//n1", f"//{name}")
            nodes[name] = machines.start(name, settings)
        await machines.succeed("curl")
        nodes["n2"].kill()

        assert machines.run("raftkv certs --extend")
        machines.copy_ca("n3")
        machines.copy_ca("n4")
        machines.start("n4", replacement)
        machines.environment |= dict(word.split("=") for word in machines.line("export")[1:])

        async def new_status():
            status = machines.run("raftkv status")
            return status if status and "uninitialised" in status else None

        status = await wait_until("n4 has an ID", new_status, 90)
        (member_id,) = set(re.findall(r'"member_id": ?"(\w+)"', status))
        await machines.succeed("raftkv members add", member_id)
        await machines.succeed("raftkv members replace")
        nodes["n3"].kill()  # a write now needs n4
        await machines.succeed("curl")
