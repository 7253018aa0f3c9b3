"""The manual's commands generate clients that work on a restored cluster, with a token.

Its revisions need more than 32 bits. The programs in `generated/` check their own results.
"""

import hashlib
import re
import shutil
from pathlib import Path

import pytest

from raftkv.client import Client
from tests.compatibility.programs import require, run
from tests.support.cluster import COMMAND, Cluster
from tests.support.ports import free_port

pytestmark = [pytest.mark.process, pytest.mark.own_target, pytest.mark.timeout(600)]

PAGE = Path(__file__).parents[2] / "docs" / "http-api.md"
PROGRAMS = Path(__file__).with_name("generated")
TOKEN = "not-a-secret"


async def succeed(*command):
    code, output = await run(*map(str, command))
    assert code == 0, output
    return output


@pytest.fixture
async def url(tmp_path, monkeypatch):
    """The URL of a restored cluster. The test runs in its directory."""
    monkeypatch.chdir(tmp_path)
    async with Cluster(tmp_path, 1) as old, Client(old.urls) as client:
        await client.put("restored", "yes")
        await succeed(*COMMAND, "backup", "old.backup", "--endpoint", old.urls[0])
    tokens = tmp_path / "tokens"
    tokens.write_text(f"{hashlib.sha256(TOKEN.encode()).hexdigest()} write\n")
    new = Cluster(tmp_path, 0, token=TOKEN)
    node = new.new_node("r1", (free_port(), free_port()), ("--auth-token-file", str(tokens)))
    addresses = ("--peer-url", f"127.0.0.1:{node.peer_port}", "--client-url", node.url)
    await succeed(*COMMAND, "restore", "old.backup", "--data", node.data, "--id", "r1", *addresses)
    new.nodes.append(node)
    async with new:
        yield node.url


async def generate(generator, url):
    """Run the manual's block for ``generator``, and return what it prints."""
    require(generator)
    blocks = re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (block,) = (each for each in blocks if generator in each)
    return await succeed("sh", "-ec", block.replace("http://127.0.0.1:7400", url))


async def test_a_go_client_from_openapi_generator(url):
    go = require("go")
    require("java")
    shutil.copy(PROGRAMS / "main.go", ".")
    await succeed(go, "mod", "init", "application")
    await generate("openapi-generator-cli", url)
    await succeed(go, "run", ".", url, TOKEN, 2**32)


async def test_a_python_client_from_openapi_python_client(url, monkeypatch):
    # The generator only warns if it leaves out a call or a response.
    assert "warning" not in (await generate("openapi-python-client", url)).lower()
    python = Path(require("openapi-python-client")).with_name("python")
    monkeypatch.setenv("PYTHONPATH", "raft-kv-client")
    await succeed(python, PROGRAMS / "main.py", url, TOKEN, 2**32)
