"""Reloads certificate and token files when they change, by polling every second.

Changes are detected with `stat`, following links. That covers renamed files, files written in
place, and the symbolic links that Kubernetes swaps. If the new content is invalid, for example a
certificate whose key has not been replaced yet, the previous content stays in use, the error is
logged once, and every poll tries again.
"""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from raftkv.node.problems import NodeProblem, ProblemCode, Severity
from raftkv.server.metrics import Metrics

_LOG: Final = logging.getLogger(__name__)

POLL_SECONDS: Final = 1.0

_PROBLEM_CODES: Final = {
    "tls": ProblemCode.CERTIFICATE_REJECTED,
    "peer_tls": ProblemCode.CERTIFICATE_REJECTED,
    "authority": ProblemCode.CA_REJECTED,
    "client_ca": ProblemCode.CA_REJECTED,
    "access": ProblemCode.ACCESS_FILE_REJECTED,
    "tokens": ProblemCode.TOKEN_FILE_REJECTED,
    "jwt_key": ProblemCode.JWT_KEY_REJECTED,
}

_Signature = tuple[int, int, int, int, int] | None


class WatchedFiles:
    """A group of files that are loaded together."""

    def __init__(self, name: str, paths: Sequence[Path], load: Callable[[], None]) -> None:
        """``load`` applies the files or raises OSError or ValueError. ``name`` labels metrics."""
        self.name = name
        self.error: str | None = None  # why the current content is not in use
        self.has_loaded = False  # whether any content is in use
        self._paths = tuple(paths)
        self._load = load
        self._loaded: list[_Signature] = []

    def load(self) -> None:
        """Load the files. Raises OSError or ValueError."""
        # Stat the files first, so that the next poll detects a write during the load.
        signatures = self._signatures()
        self._load()
        self._loaded, self.has_loaded = signatures, True

    def poll(self) -> bool:
        """Reload the files if they changed, and return whether new content is in use."""
        if self._signatures() == self._loaded:
            self.error = None
            return False
        try:
            self.load()
        except (OSError, ValueError) as error:
            if str(error) != self.error:
                self.error = str(error)
                _LOG.error("%s: cannot use the changed files: %s", self.name, error)
            return False
        self.error = None
        _LOG.info("%s: reloaded", self.name)
        return True

    def _signatures(self) -> list[_Signature]:
        return [_signature(path) for path in self._paths]


def _signature(path: Path) -> _Signature:
    try:
        stat = path.stat()
    except OSError:
        return None
    # ctime catches a copy that preserves mtime and size, such as `cp -p` of a token file.
    return stat.st_dev, stat.st_ino, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_size


class Reloader:
    """All watched files of a process. Call `poll` every `POLL_SECONDS`."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._watched: list[WatchedFiles] = []

    def add(self, files: WatchedFiles, *, is_required: bool = True) -> None:
        """Load and watch ``files``. Raise OSError or ValueError if required files fail to load."""
        if is_required:
            files.load()
        else:
            files.poll()
        self._watched.append(files)
        self._metrics.observe_reload(files.name, loaded=False, is_failing=files.error is not None)

    def poll(self) -> None:
        """Reload the files that changed."""
        for files in self._watched:
            loaded = files.poll()
            self._metrics.observe_reload(
                files.name, loaded=loaded, is_failing=files.error is not None
            )

    def problems(self) -> tuple[NodeProblem, ...]:
        """Return a problem for each group whose current content could not be loaded."""
        return tuple(
            NodeProblem(
                _PROBLEM_CODES[files.name],
                Severity.WARNING if files.has_loaded else Severity.ERROR,
                f"{files.name}: cannot use the changed files: {files.error}",
            )
            for files in self._watched
            if files.error is not None
        )
