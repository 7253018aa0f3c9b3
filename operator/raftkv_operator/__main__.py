"""Entry point for `python -m raftkv_operator`."""

from raftkv_operator.main import main

main()
