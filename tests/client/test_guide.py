"""What docs/client.md says about the client holds. `tests/examples` runs its samples."""

import inspect
from pathlib import Path

import pytest

import raftkv.client
from raftkv.client import Client, RequestFailedError, compare, op
from tests.client.support import run

GUIDE = (Path(__file__).parents[2] / "docs/client.md").read_text()


@pytest.mark.process
def test_exit_handler_that_is_registered_after_the_client_still_has_its_locks(node) -> None:
    program = """
        import atexit, threading
        holding, exiting = threading.Event(), threading.Event()

        def work():
            with client.lock("jobs", 600) as lock:
                holding.set()
                exiting.wait()
                client.put("job", "done", fence=lock.fence)

        worker = threading.Thread(target=work, daemon=True)
        atexit.register(lambda: (exiting.set(), worker.join()))
        worker.start()
        holding.wait()
        """
    assert run(node, program) == (0, "", "")
    assert node.get("job") == b"done"


@pytest.mark.process
def test_a_bounded_read_has_no_default_bound(raftkv_client) -> None:
    assert 'max_stale_seconds: required with "bounded"' in Client.get.__doc__
    assert raftkv_client.get("a", consistency="bounded", max_stale_seconds=5) is None
    for options in ({"consistency": "bounded"}, {"max_stale_seconds": 5}):
        with pytest.raises(RequestFailedError, match="max_stale"):
            raftkv_client.get("a", **options)


def test_guide_names_every_comparison_and_operation() -> None:
    section = GUIDE.partition("## Transactions")[2].partition("\n## ")[0]
    names = [name for name in (*vars(compare), *vars(op)) if not name.startswith("_")]
    assert [name for name in names if f"`{name}`" not in section] == []


def test_public_api_has_docstrings() -> None:
    for name in raftkv.client.__all__:
        value = getattr(raftkv.client, name)
        if inspect.isclass(value) or inspect.isfunction(value):
            assert value.__doc__, name
    for name, method in inspect.getmembers(Client, inspect.isfunction):
        assert name.startswith("_") or method.__doc__, name
