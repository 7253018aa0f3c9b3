"""Fails if a module imports a test file or a conftest.py. `make lint` runs it."""

import sys

import grimp  # the library behind import-linter, whose wildcards cannot match a part of a name


def imports_of_tests(*packages):
    graph = grimp.build_graph(*packages, cache_dir=None)
    return sorted(
        f"{importer} imports {module}: move what they share into a helper module"
        for module in graph.modules
        if module.rpartition(".")[2].startswith(("test_", "conftest"))
        for importer in graph.find_modules_that_directly_import(module)
    )


if __name__ == "__main__":
    sys.exit("\n".join(imports_of_tests("tests", "benchmarks")) or None)
