"""Tests of real node processes, by subject. `tests.support` starts them.

The modules here serve several subjects: `load` runs clients and records their history, `judge`
checks that history, and `memory_group` and `volume` limit a node's memory and disk.
"""
