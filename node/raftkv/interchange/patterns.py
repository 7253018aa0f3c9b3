"""Patterns in the syntax of `.gitignore`, from such files or from `--exclude`, and prefixes."""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from pathspec import GitIgnoreSpec

from raftkv.interchange.records import FormatError
from raftkv.text_files import decode_text


class Patterns:
    """Patterns such as `*.md`, `/local` or `secrets/`. The last one that matches a name decides."""

    def __init__(self, lines: Iterable[str]) -> None:
        try:
            self._spec = GitIgnoreSpec.from_lines(lines)
        except ValueError as error:
            raise FormatError(str(error)) from None

    def __bool__(self) -> bool:
        return len(self._spec) > 0

    def verdict(self, name: str) -> bool | None:
        """Return False if a pattern with `!` decides, and None if no pattern matches."""
        return self._spec.check_file(name).include

    def matches(self, name: str) -> bool:
        """Test a relative name. That of a folder must end in a slash."""
        return bool(self.verdict(name))


class Prefixes[Text: (str, bytes)]:
    """Like a tuple for `startswith`, but the time of a test does not grow with their number."""

    def __init__(self, prefixes: Iterable[Text]) -> None:
        self._prefixes: frozenset[Text] = frozenset(prefixes)
        self._lengths = {len(prefix) for prefix in self._prefixes}

    def matches(self, name: Text) -> bool:
        return any(name[:length] in self._prefixes for length in self._lengths)


@dataclass(frozen=True, slots=True)
class GitIgnore:
    """The ignore files that apply to a folder, each with the folder that it is relative to."""

    files: tuple[tuple[Path, Patterns], ...] = ()  # outermost first

    @classmethod
    def above(cls, root: Path) -> Self:
        """Return the rules that ``root`` inherits from its repository.

        If git ignores ``root`` itself, as it would a folder of generated files, none apply.
        """
        top = next((each for each in (root, *root.parents) if (each / ".git").exists()), None)
        if top is None:
            return cls()
        rules, folder = cls().within(top, ".git/info/exclude"), top
        for name in root.relative_to(top).parts:
            rules, folder = rules.within(folder), folder / name
            if rules.matches(folder, is_folder=True):
                return cls()
        return rules

    def matches(self, path: Path, *, is_folder: bool) -> bool:
        for base, patterns in reversed(self.files):
            verdict = patterns.verdict(path.relative_to(base).as_posix() + "/" * is_folder)
            if verdict is not None:
                return verdict
        return False

    def within(self, folder: Path, name: str = ".gitignore") -> Self:
        """Add the rules of the folder's own ignore file."""
        file = folder / name
        if not file.is_file():
            return self
        try:
            patterns = Patterns(decode_text(file.read_bytes(), "surrogateescape").splitlines())
        except ValueError as error:
            raise FormatError(f"{file}: {error}") from None
        return type(self)((*self.files, (folder, patterns)))
