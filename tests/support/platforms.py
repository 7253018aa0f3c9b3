"""What only some of the supported interpreters can do."""

import sys

import pytest

HAS_LAZY_IMPORTS = sys.version_info >= (3, 15)
needs_lazy_imports = pytest.mark.skipif(not HAS_LAZY_IMPORTS, reason="needs Python 3.15")
