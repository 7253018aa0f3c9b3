"""Default client configuration, read from the same environment variables as the CLI."""

import os
from pathlib import Path
from typing import Final

from raftkv.client.arguments import ArgumentError
from raftkv.client.tls import TlsFiles
from raftkv.text_files import BYTE_ORDER_MARK

IDENTITY_VARIABLE: Final = "RAFTKV_IDENTITY"
USUAL_PLACE: Final = Path("/var/run/raftkv")
#: The nodes of `raftkv local`.
LOCAL_ENDPOINTS: Final = (
    "http://127.0.0.1:7400",
    "http://127.0.0.1:7410",
    "http://127.0.0.1:7420",
)


def default_endpoints() -> tuple[str, ...]:
    """Return the endpoints in RAFTKV_ENDPOINTS, the mounted ones, or those of `raftkv local`."""
    listed = split_endpoints(_variable("RAFTKV_ENDPOINTS"))
    return listed or split_endpoints(_mounted_endpoints()) or LOCAL_ENDPOINTS


def split_endpoints(text: str) -> tuple[str, ...]:
    return tuple(part.strip() for part in text.split(",") if part.strip())


def identity_directory() -> Path | None:
    """Return where Kubernetes mounts ``token``, ``ca.crt`` and ``endpoints``, unless disabled."""
    named = os.environ.get(IDENTITY_VARIABLE)
    if named is None:
        return USUAL_PLACE
    return Path(named) if named else None


def _mounted_text(path: Path) -> str | None:
    try:
        return path.read_text("utf-8-sig")  # with or without a byte-order mark
    except FileNotFoundError, NotADirectoryError:
        return None


def _mounted_endpoints() -> str:
    directory = identity_directory()
    try:
        return (directory and _mounted_text(directory / "endpoints")) or ""
    except (OSError, ValueError) as error:
        raise ArgumentError(f"the identity in {directory} cannot be used: {error}") from None


def default_token() -> str | None:
    return _variable("RAFTKV_TOKEN") or None


def default_token_path() -> Path | None:
    return _path("RAFTKV_TOKEN_FILE")


def default_tls_files() -> TlsFiles | None:
    """Return the files in RAFTKV_CACERT, RAFTKV_CERT and RAFTKV_KEY, if any is set."""
    cacert, cert, key = map(_path, ("RAFTKV_CACERT", "RAFTKV_CERT", "RAFTKV_KEY"))
    return TlsFiles(cacert, cert, key) if cacert or cert or key else None


def _variable(name: str) -> str:
    # A variable that was filled from a file can contain its byte-order mark and line ending.
    return os.environ.get(name, "").removeprefix(BYTE_ORDER_MARK).strip()


def _path(name: str) -> Path | None:
    return Path(text) if (text := _variable(name)) else None
