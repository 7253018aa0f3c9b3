"""How `make docs` builds the site: Sphinx over the Markdown that is read in the repository.

The source directory is the repository's root, so that links between README, ARCHITECTURE and
docs/ are the same here and there.
"""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx

project = "RaftKV"
copyright = "the RaftKV authors, Apache-2.0"  # noqa: A001 - Sphinx's name
html_title = "RaftKV"

root_doc = "README"
extensions = ["myst_parser", "sphinx_copybutton", "sphinxcontrib.mermaid"]
include_patterns = [
    "README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md", "docs/**.md",
]  # fmt: skip
exclude_patterns = [".*", "build"]

CONTENTS = {
    "Start": "docs/tutorial docs/comparison",
    "Use": "docs/http-api docs/client docs/etcd-api docs/import-export docs/console",
    "Deploy": """docs/kubernetes docs/production docs/connect docs/standalone docs/security
        docs/sizing""",
    "Operate": """docs/maintenance docs/backups docs/backup-encryption docs/undo docs/upgrades
        docs/monitoring docs/alerts docs/troubleshooting""",
    "Reference": """docs/cli docs/http-reference docs/client-reference docs/kubernetes-reference
        docs/configuration docs/benchmarks SECURITY CHANGELOG""",
    "Internals": """ARCHITECTURE docs/internals/tour docs/internals/design
        docs/internals/state-machine docs/internals/file-formats docs/internals/peer-protocol
        docs/internals/testing CONTRIBUTING""",
}

myst_heading_anchors = 4
myst_fence_as_directive = ["mermaid"]

html_theme = "furo"
html_static_path: list[str] = []
html_show_sphinx = False
copybutton_prompt_text = "$ "
copybutton_only_copy_prompt_lines = False

# Plain indented blocks are commands and their output; none of them is Python.
highlight_language = "none"


def add_contents(_app: Sphinx, name: str, source: list[str]) -> None:
    """Add the table of contents to the start page. Sphinx warns about a page that it lacks."""
    if name != root_doc:
        return
    for caption, pages in CONTENTS.items():
        lines = ["", "```{toctree}", ":hidden:", f":caption: {caption}", "", *pages.split(), "```"]
        source[0] += "\n".join(lines) + "\n"


def link_sources(app: Sphinx, tree: nodes.document) -> None:
    """Point links to Python files at pages that show them, instead of at downloads."""
    page = app.env.docname
    for link in list(tree.findall(addnodes.download_reference)):
        path, _ = app.env.relfn2path(link["reftarget"], page)
        if path.endswith(".py") and (app.srcdir / path).is_file():
            url = f"{'../' * page.count('/')}source/{path}.html"
            link.replace_self(nodes.reference("", "", *link.children, refuri=url))


def source_pages(app: Sphinx) -> Iterator[tuple[str, dict[str, str], str]]:
    """Render each Python file that a page links to."""
    paths = {
        app.env.relfn2path(link, page)[0]
        for page in app.env.found_docs
        for link in re.findall(r"\]\(([^):]+\.py)\)", Path(app.env.doc2path(page)).read_text())
    }
    for path in sorted(paths):
        code = app.builder.highlighter.highlight_block((app.srcdir / path).read_text(), "python")
        yield f"source/{path}", {"title": path, "body": f"<h1>{path}</h1>{code}"}, "page.html"


def add_index(app: Sphinx, error: Exception | None) -> None:
    """Make the README the start page."""
    if error is None:
        shutil.copy(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    """Sphinx calls this."""
    app.connect("source-read", add_contents)
    app.connect("doctree-read", link_sources, priority=100)  # before the downloads are collected
    app.connect("html-collect-pages", source_pages)
    app.connect("build-finished", add_index)
