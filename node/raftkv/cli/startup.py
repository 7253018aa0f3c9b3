"""Shortens the imports with which every command starts, because they take most of its time.

Many modules import another one for a case that is rare in a short command: `logging` imports
`traceback` for exceptions, and the client imports `ssl` for https. During start-up, the imports of
the modules in `_DEFERRED` are lazy, even if the importer is not ours. Python 3.14 has no lazy
imports, so commands start more slowly there.

An importer that uses such a module at once, as for a base class, gains nothing.
`tests/cli/test_startup.py` finds such imports.
"""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

# Nothing imports one of these to learn whether it is installed, or only for its side effects.
_DEFERRED = frozenset(
    {
        "_colorize", "asyncio", "base64", "difflib", "ipaddress", "json", "linecache", "rich.cells",
        "shlex", "shutil", "ssl", "textwrap", "tokenize", "traceback",
        # The standard library marks these as `lazy`, which a filter cannot see, and would override.
        "concurrent.futures.interpreter", "concurrent.futures.process", "concurrent.futures.thread",
        "heapq",
    }
)  # fmt: skip


@contextmanager
def quick_imports() -> Iterator[None]:
    """Defer rarely used modules, and collect no garbage, because imports create almost none."""
    gc.disable()
    if sys.version_info >= (3, 15):
        sys.set_lazy_imports_filter(_is_lazy)
        sys.set_lazy_imports("all")
    try:
        yield
    finally:
        if sys.version_info >= (3, 15):
            sys.set_lazy_imports("normal")
            sys.set_lazy_imports_filter(None)
        gc.freeze()  # later collections skip the modules, including the slow ones at exit
        gc.enable()


def _is_lazy(importer: str | None, module: str, _names: tuple[str, ...] | None) -> bool:
    declared = getattr(sys.modules.get(importer or ""), "__lazy_modules__", ())
    return module in _DEFERRED or module in declared
