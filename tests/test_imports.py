"""The modules have no import cycles, and `make lint` finds imports of test files."""

import graphlib

import grimp
import pytest

from tests.check_imports import imports_of_tests


@pytest.mark.parametrize("package", ["raftkv", "raftkv_operator"])
def test_no_import_cycles_even_for_type_checking(package):
    graph = grimp.build_graph(package, cache_dir=None)  # the library behind import-linter
    imports = {each: graph.find_modules_directly_imported_by(each) for each in graph.modules}
    assert package in list(graphlib.TopologicalSorter(imports).static_order())


def test_imports_of_test_files_are_found(tmp_path, monkeypatch):
    files = {
        "__init__": "",
        "helper": "",
        "test_a": "from suite import helper",
        "test_b": "from suite import helper, test_a",
        "test_c": "from suite.test_a import helper",
    }
    (tmp_path / "suite").mkdir()
    for name, source in files.items():
        (tmp_path / "suite" / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    importers = [line.split()[0] for line in imports_of_tests("suite")]
    assert importers == ["suite.test_b", "suite.test_c"]
