"""The modules have no import cycles."""

import graphlib

import grimp
import pytest


@pytest.mark.parametrize("package", ["raftkv", "raftkv_operator"])
def test_no_import_cycles_even_for_type_checking(package):
    graph = grimp.build_graph(package, cache_dir=None)  # the library behind import-linter
    imports = {each: graph.find_modules_directly_imported_by(each) for each in graph.modules}
    assert package in list(graphlib.TopologicalSorter(imports).static_order())
