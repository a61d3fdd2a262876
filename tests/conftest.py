"""Fixtures and settings of all tests."""

import contextlib
import fcntl
import gc
import logging
import os
import signal
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import settings

from support import few, parts, real_data
from support.broker import broker
from support.paths import ROOT, TESTS
from support.warm_start import warm_starts

__all__ = ["broker", "real_data"]

os.environ.pop("FOGLEARN_DATA", None)  # otherwise agents open these data sets as well
_CACHE = tempfile.TemporaryDirectory(prefix="foglearn-tests-")
os.environ["XDG_CACHE_HOME"] = _CACHE.name  # otherwise experiments resume from the runs of the person who tests
os.environ["XDG_STATE_HOME"] = _CACHE.name  # cameras' certificates are pinned there
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
os.environ["FOGLEARN_TRY_EXPORT"] = "0"  # it would cost each job with a Learner seconds
for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ.setdefault(_name, "1")  # the tests run in parallel already, and idle threads of these libraries spin


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=list(few.EXCLUDED_MARKS),
        default="test",
        help="run the cases of make check, of CI (default) or of make chaos",
    )
    parser.addoption("--part", choices=["quick", "rest"], help="run only the tests of make test, or of make test-rest")
    parser.addoption("--cold", action="store_true", help="start every program of a fleet anew, instead of forking it")


def pytest_configure(config: pytest.Config) -> None:
    few.tier = config.getoption("--tier")
    config.addinivalue_line(
        "markers", "worker_imports(modules): the spawner of its fleet imports them once, for all workers"
    )
    config.addinivalue_line(
        "markers", "cold_start: its fleets start their programs anew, instead of forking them (support/warm_start.py)"
    )
    fixed = few.tier != "chaos" or bool(os.environ.get("CI"))
    # no deadline: how long an example takes says more of the machine than of the code
    settings.register_profile("foglearn", deadline=None, derandomize=fixed, max_examples=few.example_count(100))
    settings.load_profile("foglearn")
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        # A shell starts a background job so. Children inherit an ignored signal, and tests stop some of theirs with it.
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection() -> None:
    gc.disable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    part = config.getoption("--part")
    if part and collection_path.match("test_*.py"):
        return None if parts.may_hold_tests_of(part, str(collection_path.resolve().relative_to(ROOT))) else True
    return None


@contextlib.contextmanager
def one_at_a_time(file: Path) -> Iterator[None]:
    """Let the processes of a parallel run take turns, so that the first one fills a cache on disk and the others read it."""
    with file.open() as opened:
        fcntl.flock(opened, fcntl.LOCK_EX)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Compile each file of tests, and what it imports, once."""
    with one_at_a_time(collector.path) if isinstance(collector, pytest.Module) else contextlib.nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True, specname="pytest_collection_modifyitems")
def pytest_collection_modifyitems_in_turn() -> Generator[None, object, object]:
    """In this hook, hypothesis parses every module of the project for its constants."""
    with one_at_a_time(TESTS / "support/few.py"):
        return (yield)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests of other tiers and parts. A parallel run begins with the longest files."""
    part = config.getoption("--part")

    def is_selected(item: pytest.Item) -> bool:
        is_later = any(mark.name in few.EXCLUDED_MARKS[few.tier] for mark in item.iter_markers())
        return parts.part_of(item.nodeid, is_later) == part if part else not is_later

    others = {item for item in items if not is_selected(item)}
    config.hook.pytest_deselected(items=list(others))
    items[:] = [item for item in items if item not in others]
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: -parts.seconds_by_file()[item.nodeid.partition("::")[0]])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Let fleets start warm, and undo the logging that a program set up inside a test: its handler would write to a closed stream in later ones."""
    cold = item.config.getoption("--cold") or item.get_closest_marker("cold_start") is not None
    imports = [module for mark in item.iter_markers("worker_imports") for module in mark.args]
    root = logging.getLogger()
    handlers, level = list(root.handlers), root.level
    try:
        with contextlib.nullcontext() if cold else warm_starts(imports):
            return (yield)
    finally:
        root.handlers[:] = handlers
        root.setLevel(level)


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors() -> None:
    """What is left of earlier files is mostly libraries that they imported, which the garbage collector can skip from now on."""
    gc.collect()
    gc.freeze()


def pytest_collection_finish() -> None:
    """Modules and collected tests live to the end, so the garbage collector need not walk over them again and again."""
    gc.freeze()
    gc.set_threshold(200_000)
    gc.enable()
