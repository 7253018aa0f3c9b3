"""External programs that the compatibility tests look for on the PATH."""

import asyncio
import grp
import os
import re
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

from tests.support.ports import free_port
from tests.support.waiting import until


def require(name: str, version_flag: str = "", minimum: tuple[int, ...] = ()) -> str:
    """Return the path of a program, or skip the test if it is missing or too old.

    CI sets `REQUIRE_TOOLS`, which makes the test fail instead.
    """
    give_up = pytest.fail if os.environ.get("REQUIRE_TOOLS") else pytest.skip
    path = shutil.which(name)
    if path is None:
        give_up(f"{name} is not on the PATH")
    if minimum:
        output = subprocess.check_output([path, version_flag], text=True)
        version = re.search(r"(\d+)\.(\d+)", output)
        assert version is not None, output
        if tuple(map(int, version.groups())) < minimum:
            give_up(f"{name} {version[0]} is older than {'.'.join(map(str, minimum))}")
    return path


async def run(*command: str, stdin: str = "") -> tuple[int, str]:
    """Run a program, and return its exit code and combined output."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        output, _ = await process.communicate(stdin.encode())
    finally:
        if process.returncode is None:
            process.kill()
    return await process.wait(), output.decode()


@asynccontextmanager
async def real_etcd(directory: Path) -> AsyncIterator[str]:
    """Run a single etcd member on loopback, and yield its client address."""
    program = require("etcd", "--version", (3, 7))
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    with (directory / "etcd.log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *(program, "--data-dir", str(directory / "etcd"), "--unsafe-no-fsync"),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", f"default={peer}", "--bcrypt-cost", "4"),
            stdout=log,
            stderr=log,
        )
    try:
        async with aiohttp.ClientSession() as session:

            async def is_healthy() -> bool | None:
                try:
                    async with session.get(f"{client}/health") as response:
                        return response.ok or None
                except aiohttp.ClientError:
                    return None

            await until(is_healthy, 30, what="etcd is healthy")
        yield client.removeprefix("http://")
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@asynccontextmanager
async def real_nginx(directory: Path, upstream: str) -> AsyncIterator[str]:
    """Run nginx on loopback as an HTTP/1.0 client of the URL ``upstream``, and yield its URL."""
    program, port, home = require("nginx"), free_port(), directory / "nginx"
    home.mkdir()
    modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    # Under root, some builds look for a group that does not exist.
    user = "" if os.geteuid() else f"user root {grp.getgrgid(0).gr_name};"
    # Without temporary files, nginx reads a response only as fast as its client does.
    (home / "conf").write_text(f"""
        {user} daemon off; master_process off; pid pid; error_log log; events {{}}
        http {{
            access_log off; proxy_max_temp_file_size 0;
            {" ".join(f"{name}_temp_path {name};" for name in modules)}
            server {{
                listen 127.0.0.1:{port};
                location / {{ proxy_pass {upstream}; proxy_http_version 1.0; }}
            }}
        }}""")
    process = await asyncio.create_subprocess_exec(program, "-p", home, "-c", "conf", "-e", "log")
    try:
        await until(lambda: process.returncode or (home / "pid").exists(), what="nginx listens")
        assert process.returncode is None, "nginx has exited"
        yield f"http://127.0.0.1:{port}"
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
