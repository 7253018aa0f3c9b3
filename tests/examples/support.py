"""The location of the examples."""

from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "examples"
