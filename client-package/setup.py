"""Builds the client library from the raftkv sources, using only paths that raftkv does not install.

raftkv/client.py            the public module; Python prefers raftkv's `raftkv/client/` to it
raftkv/client/__init__.pyi  a stub, which lets type checkers resolve that module
raftkv_client/              the implementation
"""

import re
import shutil
from pathlib import Path

from setuptools import setup

HERE = Path(__file__).resolve().parent
SOURCES = HERE.parent / "node" / "raftkv"
# The modules outside `client/` that it imports.
PARTS = (
    *("__init__.py", "py.typed", "quantities.py", "text_files.py"),
    *("storage/__init__.py", "storage/trailer.py"),
)


def make_sources(target: Path) -> None:
    """Copy the modules and rewrite their imports to the new package name."""
    shutil.rmtree(target, ignore_errors=True)
    parts = [SOURCES / part for part in PARTS] + sorted((SOURCES / "client").rglob("*.py"))
    for part in parts:
        text = re.sub(r"(?m)^( *from) raftkv\b", r"\1 raftkv_client", part.read_text())
        text = re.sub(
            r"__lazy_modules__ = \[[^]]*\]",
            lambda found: found[0].replace('"raftkv.', '"raftkv_client.'),
            text,
        )
        copy = target / "raftkv_client" / part.relative_to(SOURCES)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(text)
    facade = (target / "raftkv_client" / "client" / "__init__.py").read_text()
    (target / "raftkv" / "client").mkdir(parents=True)
    docstring = facade[: facade.index('\n"""\n')]
    (target / "raftkv" / "client.py").write_text(
        f'{docstring}\n"""\n\nfrom raftkv_client.client import *\n'
        "from raftkv_client.client import __all__\n"
    )
    (target / "raftkv" / "client" / "py.typed").touch()  # PEP 561
    (target / "raftkv" / "client" / "__init__.pyi").write_text(facade)


if SOURCES.exists():  # a source distribution already contains src/
    make_sources(HERE / "src")
    shutil.copy(HERE.parent / "LICENSE", HERE)

setup()
