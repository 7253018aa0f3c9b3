"""The location of the examples and the manual."""

import os
from pathlib import Path

ROOT = Path(__file__).parents[2]
#: Where `tests/test_previous_release.py` has extracted a release, if it runs these tests.
RELEASE = os.environ.get("EXTRACTED_RELEASE")
EXAMPLES = Path(RELEASE or ROOT, "examples")
DOCS = Path(RELEASE or ROOT, "docs")
README = Path(RELEASE or ROOT, "README.md")
