"""A reader can take the modules one after the other."""

import graphlib

import grimp
import pytest


@pytest.mark.parametrize("package", ["raftkv", "raftkv_operator"])
def test_no_modules_import_each_other_in_a_circle_even_for_types(package):
    graph = grimp.build_graph(package, cache_dir=None)  # what import-linter reads imports with
    imports = {each: graph.find_modules_directly_imported_by(each) for each in graph.modules}
    assert package in list(graphlib.TopologicalSorter(imports).static_order())
