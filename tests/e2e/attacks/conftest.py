"""The tests of a file share one fleet and one job. After a test that damaged them, the next one gets a new fleet."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
from bench.attacks.harness import AttackHarness

from fog_testkit.fleets.guarded import JOBS
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


class SharedHarness:
    """Keeps one harness at a time. It is closed at the end of each test file, because its job trains all the time."""

    def __init__(self, folders: pytest.TempPathFactory, **options: Any) -> None:
        """`options` are passed to AttackHarness."""
        self._folders, self._options, self._stack = folders, options, contextlib.ExitStack()
        self.harness: AttackHarness | None = None

    def acquire(self) -> AttackHarness:
        if self.harness is None:
            self.harness = self._stack.enter_context(AttackHarness(self._folders.mktemp("siege"), **self._options))
        if self.harness.job_is_over:
            self.harness.start_job()
        self.harness.take_baseline()
        return self.harness

    def close(self) -> None:
        self.harness = None
        self._stack.close()


@pytest.fixture(scope="module")
def grounds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedHarness]:
    require_program("mosquitto", find_mosquitto())
    shared = SharedHarness(tmp_path_factory)
    yield shared
    shared.close()


@pytest.fixture(scope="module")
def learning_grounds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedHarness]:
    """With torch. A training takes long enough for an attacker to answer first, and its node stays in the job for the
    next attack.
    """
    require_program("mosquitto", find_mosquitto())
    job = {"method": {"name": "fedavg", "local_steps": 100}, "aggregation": {"rule": "mean", "strikes": 1000}}
    shared = SharedHarness(tmp_path_factory, backend="torch", job=job)
    yield shared
    shared.close()


@pytest.fixture(scope="module")
def cluster_grounds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedHarness]:
    """With a tree whose clusters average among themselves. A member stays in the job for the next attack."""
    require_program("mosquitto", find_mosquitto())
    shared = SharedHarness(tmp_path_factory, job=JOBS["fog-d2d"] | {"aggregation": {"strikes": 1000}})
    yield shared
    shared.close()


def lend_harness(grounds: SharedHarness, request: pytest.FixtureRequest) -> Iterator[AttackHarness]:
    failed = request.session.testsfailed
    harness = grounds.acquire()
    yield harness
    if request.session.testsfailed > failed or harness.is_tainted:
        grounds.close()


@pytest.fixture
def siege(grounds: SharedHarness, request: pytest.FixtureRequest) -> Iterator[AttackHarness]:
    yield from lend_harness(grounds, request)


@pytest.fixture
def learning(learning_grounds: SharedHarness, request: pytest.FixtureRequest) -> Iterator[AttackHarness]:
    yield from lend_harness(learning_grounds, request)


@pytest.fixture
def clusters(cluster_grounds: SharedHarness, request: pytest.FixtureRequest) -> Iterator[AttackHarness]:
    yield from lend_harness(cluster_grounds, request)
