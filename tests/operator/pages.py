"""The page of the manual whose examples the tests apply."""

from pathlib import Path

ROOT = Path(__file__).parent.parent.parent
PAGE = (ROOT / "docs" / "kubernetes.md").read_text()
