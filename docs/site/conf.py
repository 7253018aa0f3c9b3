"""How `make docs` builds the site: Sphinx over the Markdown that is read in the repository.

The source directory is the repository's root, so that links between README, ARCHITECTURE and
docs/ are the same here and there. The pages stand in the order in which the README links them.
"""

import re

from sphinx.application import Sphinx

project = "RaftKV"
copyright = "the RaftKV authors, Apache-2.0"  # noqa: A001 - Sphinx's name
html_title = "RaftKV"

root_doc = "README"
extensions = ["myst_parser", "sphinx_copybutton", "sphinxcontrib.mermaid"]
include_patterns = [
    "README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md", "docs/**.md",
]  # fmt: skip

myst_heading_anchors = 3
myst_fence_as_directive = ["mermaid"]

html_theme = "furo"
html_static_path: list[str] = []
html_show_sphinx = False
copybutton_prompt_text = "$ "
copybutton_only_copy_prompt_lines = False

# Plain indented blocks are commands and their output; none of them is Python.
highlight_language = "none"


def add_contents(_app: Sphinx, name: str, source: list[str]) -> None:
    """Make the tables of pages in the README the site's table of contents, too."""
    if name != root_doc:
        return
    tables = re.findall(r"^\| (.+) \| \|\n\|---\|---\|\n((?:\|.+\n)+)", source[0], re.MULTILINE)
    for caption, table in tables:
        pages = re.findall(r"^\| \[[^]]+\]\(([\w/-]+)\.md\)", table, re.MULTILINE)
        lines = ["", "```{toctree}", ":hidden:", f":caption: {caption}", "", *pages, "```", ""]
        source[0] += "\n".join(lines)


def setup(app: Sphinx) -> None:
    """Sphinx calls this."""
    app.connect("source-read", add_contents)
