"""Everything that the documentation mentions exists, and every metric is documented."""

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.server.metrics import Metrics
from tests.releases import Release, each_live_release, extract

ROOT = Path(__file__).parent.parent
ARCHITECTURE = ROOT / "ARCHITECTURE.md"
MONITORING = ROOT / "docs" / "monitoring.md"
CLI = ROOT / "docs" / "cli.md"
TOUR = ROOT / "docs" / "internals" / "tour.md"
PAGES = (
    ROOT / "README.md",
    ARCHITECTURE,
    ROOT / "CONTRIBUTING.md",
    ROOT / "CHANGELOG.md",
    ROOT / "SECURITY.md",
    *sorted((ROOT / "docs").rglob("*.md")),
)
# ARCHITECTURE.md names the package roots once, and its tables omit them.
PACKAGES = (ROOT, ROOT / "node" / "raftkv", ROOT / "operator" / "raftkv_operator")

SHIPPED = ("charts", "manifests", "node", "operator")
STORED_DATA = ("backups.md", "file-formats.md", "state-machine.md")

# Flags of curl, helm, kubectl, etcdctl, the operator, and the tools that `make` runs.
FOREIGN_FLAGS = {
    *("--path-as-is", "--data-binary", "--set", "--replicas", "--rev", "--consistency"),
    *("--lease-namespace", "--only", "--length", "--delete-emptydir-data"),
    *("--etcd-compaction-interval", "--graceful-timeout", "--against", "--peer-urls"),
    "--publish",
}

_LINK = re.compile(r"\]\(([^)\s]+)\)")
_PYTHON = re.compile(r"```python\n(.*?)\n *```", re.DOTALL)
# Matches "`Class.method` in [file](path)".
_DEFINITION = re.compile(r"`([\w.]+)`\s+in\s+\[[^]]+\]\(([^)]+)\)")
_CODE = re.compile(r"`([^`\n]+)`")
_PATH = re.compile(r"[\w.*-]+(/[\w.*-]+)*(/|\.(py|md|txt|yaml|toml))|[\w.*-]+(/[\w.*-]+)+")
_FLAG = re.compile(r"--[a-z][a-z-]*[a-z]")
# Matches inline code, or a line of an example.
_COMMAND = re.compile(
    r"(?:`|^ {4,}(?:\$ )?| -- )(?:\.venv/bin/)?(raftkv(?: [^`\n]*)?)", re.MULTILINE
)
_MAKE = re.compile(r"(?:`|^ {4,})make ([a-z0-9-]+)", re.MULTILINE)
# Matches "from 0.4" and "release 1", but not "of 0.5 s", "of 0.10 ms" or "Version 1.0".
_EARLY_VERSION = re.compile(
    r"(?i)\b(?:release|chart|image|raftkv|from|to|of|with|before|since)"
    r"[ :](?:0\.[1-7]|1\.0)\b(?! s\b)"
    r"|\bversion 0\.[1-7]\b|\brelease 1\b|\b1\.0\.0\b"
)
_TARGET = re.compile(r"^([a-z0-9-]+):", re.MULTILINE)
# Paths are relative to the repository root or to a package.
_ROOTED = re.compile(
    r"`((?:benchmarks|charts|docs|manifests|node|observability|operator|requirements|tests|tools)/"
    r"[\w./*-]*)`"
)

by_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def table_rows(page: Path) -> Iterator[str]:
    return (line for line in page.read_text().splitlines() if line.startswith("|"))


def anchors_of(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@by_page
def test_every_relative_link_resolves(page: Path) -> None:
    for link in _LINK.findall(_PYTHON.sub("", page.read_text())):
        if re.match(r"[a-z]+:", link):
            continue
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors_of(target), link


def links_in_sources(root: Path) -> set[tuple[str, str]]:
    """Return the pages and anchors that comments, messages and alerts link to."""
    return {
        link
        for name in (*SHIPPED, "benchmarks", "observability", "tools")
        for path in (root / name).rglob("*.*")
        if path.is_file() and path.suffix in {".py", ".yaml", ".txt", ".js", ".json", ".html"}
        for link in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text())
    }


def broken(links: set[tuple[str, str]]) -> list[str]:
    return [
        f"{link}#{anchor}"
        for link, anchor in sorted(links)
        if not (ROOT / link).exists() or (anchor and anchor not in anchors_of(ROOT / link))
    ]


def test_every_page_that_the_sources_name_exists() -> None:
    links = links_in_sources(ROOT)
    assert len(links) > 20
    assert broken(links) == []


@each_live_release
def test_the_links_of_a_release_still_lead_to_their_subject(
    release: Release, tmp_path: Path
) -> None:
    """Its alerts and messages stay in use after the manual has changed."""
    links = links_in_sources(extract(release, tmp_path, *SHIPPED))
    assert broken(links) == []
    assert len({anchor for link, anchor in links if link == "docs/alerts.md"}) > 10


@by_page
def test_every_path_that_a_page_names_exists(page: Path) -> None:
    paths = _ROOTED.findall(page.read_text())
    assert [path for path in paths if not any(any(p.glob(path)) for p in PACKAGES)] == []


@by_page
def test_no_mermaid_diagram_contains_a_statement_separator(page: Path) -> None:
    diagrams = re.findall(r"```mermaid\n(.*?)```", page.read_text(), re.DOTALL)
    assert [line for text in diagrams for line in text.splitlines() if ";" in line] == []


@by_page
def test_every_make_target_exists(page: Path) -> None:
    targets = set(_TARGET.findall((ROOT / "Makefile").read_text()))
    assert set(_MAKE.findall(page.read_text())) <= targets


def test_paths_in_the_tables_of_the_architecture_exist() -> None:
    paths = {
        code
        for row in table_rows(ARCHITECTURE)
        for code in _CODE.findall(row)
        if _PATH.fullmatch(code)
    }
    assert len(paths) > 20
    missing = [path for path in sorted(paths) if not any(any(p.glob(path)) for p in PACKAGES)]
    assert missing == []


def lines_of(name: str, link: str) -> list[str]:
    """Return the source of the class or function that the tour names, such as `Store.apply`."""
    source = (TOUR.parent / link).read_text()
    node = ast.parse(source)
    for part in name.split("."):
        node = next((child for child in node.body if getattr(child, "name", None) == part), None)
        assert node is not None, f"{name} is not in {link}"
    return source.splitlines()[node.lineno - 1 : node.end_lineno]


def test_every_name_in_the_tour_is_defined_in_the_linked_file() -> None:
    definitions = _DEFINITION.findall(TOUR.read_text())
    assert len(definitions) > 25
    assert all(lines_of(name, link) for name, link in definitions)


def test_every_step_of_the_tour_quotes_the_current_code() -> None:
    """A step quotes consecutive lines of the last class or function that it names."""
    steps = re.findall(r"^\d+\. .*\n(?:   .*\n|\n)*", TOUR.read_text(), re.MULTILINE)
    assert len(steps) > 25
    for step in steps:
        (quotation,) = map(textwrap.dedent, _PYTHON.findall(step))
        name, link = _DEFINITION.findall(step)[-1]
        lines, count = lines_of(name, link), len(quotation.splitlines())
        excerpts = [textwrap.dedent("\n".join(lines[at : at + count])) for at in range(len(lines))]
        assert quotation in excerpts, f"docs/internals/tour.md quotes an outdated version of {name}"


def test_every_page_is_linked_from_the_readme_or_the_architecture() -> None:
    links = _LINK.findall(PAGES[0].read_text() + ARCHITECTURE.read_text())
    pages = {str(page.relative_to(ROOT)) for page in PAGES[1:]}
    assert pages - set(links) == set()


@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if page.name not in STORED_DATA],
    ids=lambda page: str(page.relative_to(ROOT)),
)
def test_only_the_pages_on_stored_data_name_an_early_release(
    page: Path,
) -> None:
    step = ["of 1.0"] if page.name == "CHANGELOG.md" else []  # for those who skip a release
    assert _EARLY_VERSION.findall(page.read_text()) == step


def test_examples_use_the_stable_api_version() -> None:
    notes = ROOT / "charts" / "raftkv-operator" / "templates" / "NOTES.txt"
    texts = "".join(path.read_text() for path in (*PAGES, notes, *ROOT.glob("manifests/*")))
    assert set(re.findall(r"apiVersion: raftkv\.io/(\w+)", texts)) == {"v1"}


def options_by_command() -> dict[str, set[str]]:
    """Map each command to its flags, from docs/cli.md. A group gets those of its subcommands."""
    text = CLI.read_text()
    of_every = set(_FLAG.findall(text.partition("## Options of every client command")[2]))
    options: dict[str, set[str]] = {}
    for section in text.split("\n### ")[1:]:
        name = section.partition("\n")[0]
        for group in (name, name.rpartition(" ")[0]):
            options.setdefault(group, set()).update(of_every, _FLAG.findall(section))
    return options


# Of the excluded pages, one is generated and one shows a file that starts with "raftkv".
@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if page.name not in {"cli.md", "file-formats.md"}],
    ids=lambda page: str(page.relative_to(ROOT)),
)
def test_every_command_that_a_page_shows_exists_and_takes_its_options(page: Path) -> None:
    options = options_by_command()
    assert len(options) > 30
    wrong = []
    for shown in _COMMAND.findall(page.read_text().replace("\\\n", " ")):
        words = shown.partition("#")[0].partition(" -- ")[0].split()
        names = [" ".join(words[:length]) for length in (3, 2) if length <= len(words)]
        known = [name for name in names if name in options]
        if len(words) > 1 and not words[1].startswith("-"):
            flags = {flag for word in words for flag in _FLAG.findall(word)}
            wrong += [shown] if not known or not flags <= options[known[0]] else []
    assert wrong == []


@by_page
def test_every_flag_that_a_page_names_exists(page: Path) -> None:
    known = set(_FLAG.findall(CLI.read_text())) | FOREIGN_FLAGS
    named = re.findall(r"`(--[a-z][a-z-]*)", page.read_text())
    assert [flag for flag in named if flag not in known and not flag.endswith("-")] == []


def test_every_metric_is_documented() -> None:
    text = MONITORING.read_text()
    families = [
        f"{metric.name}_total" if metric.type == "counter" else metric.name
        for metric in Metrics().registry.collect()
    ]
    names = [name for name in families if not name.startswith("process_")]
    assert len(names) > 20
    # Labels or a closing backtick must follow, so that a longer name does not match.
    assert [name for name in names if not re.search(rf"`{name}[`{{]", text)] == []
