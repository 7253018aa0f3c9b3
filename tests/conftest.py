"""Shared hooks: assertion rewriting, test order, and guards against empty or hung runs."""

import faulthandler
import gc
import os
from collections.abc import Generator

import pytest
import pytest_timeout
from hypothesis import HealthCheck, settings

from tests.support.timing import time_limit

# pytest shows the operands of failed assertions in helper modules only if they are registered.
pytest.register_assert_rewrite("tests.kv.against_model", "tests.operator.scenarios")

# Hypothesis limits the time of each example, which fails correct code on a busy machine.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")

_STDERR = pytest.StashKey[int]()
_TEARDOWN_SECONDS = time_limit(120)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep modules and test items, which live for the whole run, out of garbage collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(trylast=True)  # after deselection by markers
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Spread the process tests evenly over all workers but one, and schedule them first.

    They are the slowest but mostly wait, so the remaining worker starts with CPU-bound tests. xdist
    initially gives each worker a contiguous slice of the list.
    """
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    with_processes = [item for item in items if item.get_closest_marker("process")]
    others = [item for item in items if not item.get_closest_marker("process")]
    starting = max(1, workers - 1)
    share, rest = divmod(len(items), workers)
    ordered: list[pytest.Item] = []
    for worker in range(workers):
        assigned = with_processes[worker::starting] if worker < starting else []
        computing = share + (worker < rest) - len(assigned)
        ordered += assigned + others[:computing]
        del others[:computing]
    items[:] = ordered


def pytest_configure(config: pytest.Config) -> None:
    """Save the real standard error, which is captured during tests."""
    config.stash[_STDERR] = os.dup(2)


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item) -> None:
    """Dump tracebacks and exit if teardown hangs after a failure.

    A failure cancels the test's timeout, and uvloop can wait forever for sockets left open.
    """
    faulthandler.dump_traceback_later(_TEARDOWN_SECONDS, exit=True, file=node.config.stash[_STDERR])


def pytest_runtest_logfinish() -> None:
    faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(tryfirst=True, optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: pytest_timeout.Settings) -> bool:
    """Apply `TIME_FACTOR` to the default timeout, and to those of markers."""
    scaled = settings._replace(timeout=time_limit(settings.timeout))
    pytest_timeout.pytest_timeout_set_timer(item, scaled)
    return True


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add an option for make targets whose tests can all be skipped on some machines."""
    parser.addoption("--some-must-run", action="store_true", help="fail if all tests are skipped")


def _ran_nothing(config: pytest.Config, exitstatus: int) -> bool:
    """Return whether `--some-must-run` was given and the run passed without running a test."""
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if not config.getoption("--some-must-run") or exitstatus or reporter is None:
        return False
    return not any(reporter.stats.get(outcome) for outcome in ("passed", "xfailed"))


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    if _ran_nothing(session.config, exitstatus):
        session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    """Explain why a run without failed tests has failed."""
    if _ran_nothing(terminalreporter.config, exitstatus):
        terminalreporter.section("NOTHING WAS TESTED", red=True)
        terminalreporter.line("Every selected test was skipped, for the reasons below.", red=True)
