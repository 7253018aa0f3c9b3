"""Shortens the imports with which every command starts, because they take most of its time.

Many modules import another one for a case that is rare in a short command: `logging` imports
`traceback` for exceptions, and the client imports `ssl` for https. During start-up, a top-level
``import NAME`` of a module in `_DEFERRED` binds a placeholder, which imports it on first use. That
is what Python 3.15 does for ``lazy import NAME``, except that the importer need not be ours.

``from NAME import ...`` is never deferred, and neither is a module that the importer uses at once,
as for a base class. `tests/cli/test_startup.py` finds such imports.
"""

import builtins
import gc
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

# Nothing imports one of these to learn whether it is installed, or only for its side effects.
_DEFERRED = frozenset(
    {
        "_colorize", "asyncio", "base64", "difflib", "ipaddress", "json", "linecache", "rich.cells",
        "shlex", "shutil", "ssl", "textwrap", "tokenize", "traceback",
    }
)  # fmt: skip

_import_now = builtins.__import__


@contextmanager
def quick_imports() -> Iterator[None]:
    """Defer rarely used modules, and collect no garbage, because imports create almost none."""
    gc.disable()
    builtins.__import__ = _import  # type: ignore[assignment]  # it may return a placeholder
    try:
        yield
    finally:
        builtins.__import__ = _import_now
        gc.freeze()  # later collections skip the modules, including the slow ones at exit
        gc.enable()


def _import(
    name: str,
    globals: dict[str, object] | None = None,  # noqa: A002 - callers may pass these by name
    locals: Mapping[str, object] | None = None,  # noqa: A002
    fromlist: Sequence[str] | None = (),
    level: int = 0,
) -> object:
    is_top_level_statement = fromlist is None and globals is not None and locals is globals
    if is_top_level_statement and name in _DEFERRED and name not in sys.modules:
        assert globals is not None
        return _Placeholder(name, globals)
    return _import_now(name, globals, locals, fromlist, level)


class _Placeholder:
    """On first use, it imports a module, which then replaces it in the importer's namespace."""

    def __init__(self, name: str, namespace: dict[str, object]) -> None:
        self.__name, self.__namespace = name, namespace

    def __getattr__(self, attribute: str) -> object:
        module = _import_now(self.__name)
        for variable, value in self.__namespace.copy().items():
            if value is self:
                self.__namespace[variable] = module
        return getattr(module, attribute)
