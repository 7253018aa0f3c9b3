"""A CA, an access file and tokens for real nodes."""

import json
import subprocess
import time
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa

from tests.support.cluster import COMMAND


def make_authority(directory: Path, *hosts: str) -> Path:
    subprocess.run([*COMMAND, "certs", str(directory), *hosts], check=True, timeout=60)
    return directory


def curl(*arguments: str) -> str:
    ended = subprocess.run(
        ["curl", "-sS", "--max-time", "10", *arguments],
        check=False, capture_output=True, timeout=30, text=True,
    )  # fmt: skip
    return ended.stdout + ended.stderr


def metric(url: str, name: str) -> float:
    lines = curl(f"{url}/metrics").splitlines()
    return next((float(line.split()[1]) for line in lines if line.startswith(name + " ")), 0.0)


ISSUER, AUDIENCE = "https://kubernetes.example", "raftkv.io/shop/demo"
OPERATOR = "system:serviceaccount:ops:raftkv-operator"
CHECKOUT = "system:serviceaccount:shop:checkout"
KEY = rsa.generate_private_key(65537, 2048)


class AccessFile:
    """A file that is updated like a ConfigMap mount, by swapping a symlink."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "access" / "access.json"
        self.path.parent.mkdir()
        self.versions = 0
        self.fields: dict[str, Any] = {}

    def write(self, step: int, clients: str = "Optional", **fields: Any) -> None:
        self.fields = {"tls": {"step": step, "clients": clients}, **fields}
        self.versions += 1
        made = self.path.parent / f"..v{self.versions}"
        made.mkdir()
        (made / "access.json").write_text(json.dumps(self.fields))
        link = self.path.parent / "..new"
        link.symlink_to(made.name)
        link.rename(self.path.parent / "..data")
        if not self.path.is_symlink():
            self.path.symlink_to("..data/access.json")


def token(subject: str, audience: str = AUDIENCE, seconds: float = 600) -> str:
    now = time.time()
    claims = {"iss": ISSUER, "aud": [audience], "sub": subject, "iat": now, "exp": now + seconds}
    return jwt.encode(claims, jwt.Key.load(KEY, "RS256"), headers={"kid": "one"})
