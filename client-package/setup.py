"""Builds the client library from the raftkv sources, using only paths that raftkv does not install.

raftkv/client.py    the public module; Python ignores it if raftkv's `raftkv/client/` is present
raftkv/client/*.pyi stubs, which let type checkers resolve that module and its submodules
raftkv_client/      the implementation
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

# So that `import raftkv.client.errors` works too.
ALIASES = """
for _name, _module in tuple(sys.modules.items()):
    if _name.startswith("raftkv_client.client."):
        _part = _name.removeprefix("raftkv_client.client.")
        sys.modules[f"{__name__}.{_part}"] = _module
        if "." not in _part:
            globals()[_part] = _module
"""


def make_sources(target: Path) -> None:
    """Copy the modules and rewrite their imports to the new package name."""
    shutil.rmtree(target, ignore_errors=True)
    parts = [SOURCES / part for part in PARTS] + sorted((SOURCES / "client").rglob("*.py"))
    for part in parts:
        text = re.sub(r"(?m)^( *from) raftkv\b", r"\1 raftkv_client", part.read_text())
        copy = target / "raftkv_client" / part.relative_to(SOURCES)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(text)
    facade = (target / "raftkv_client" / "client" / "__init__.py").read_text()
    (target / "raftkv" / "client").mkdir(parents=True)
    (target / "raftkv" / "client.py").write_text(
        facade.replace("\nfrom ", "\nimport sys\n\nfrom ", 1) + ALIASES
    )
    (target / "raftkv" / "client" / "py.typed").touch()  # PEP 561
    (target / "raftkv" / "client" / "__init__.pyi").write_text(facade)
    packages = [each.parent for each in (SOURCES / "client").glob("*/__init__.py")]
    for module in (*(SOURCES / "client").glob("[!_]*.py"), *packages):
        stub = f"from raftkv_client.client.{module.stem} import *\n"
        (target / "raftkv" / "client" / f"{module.stem}.pyi").write_text(stub)


if SOURCES.exists():  # a source distribution already contains src/
    make_sources(HERE / "src")
    shutil.copy(HERE.parent / "LICENSE", HERE)

setup()
