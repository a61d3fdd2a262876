"""One fleet and one job that stand many attacks; a test that harmed them leaves the next one a fleet of its own."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
from bench.attacks.fleet import JOBS
from bench.attacks.harness import AttackHarness

from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


class Grounds:
    """Sieges one after another; the last one ends with the file of tests, as its job never rests."""

    def __init__(self, folders: pytest.TempPathFactory, **options: Any) -> None:
        """options: of Siege."""
        self._folders, self._options, self._stack = folders, options, contextlib.ExitStack()
        self.siege: AttackHarness | None = None

    def whole(self) -> AttackHarness:
        if self.siege is None:
            self.siege = self._stack.enter_context(AttackHarness(self._folders.mktemp("siege"), **self._options))
        if self.siege.job_is_over:
            self.siege.start_job()
        self.siege.take_baseline()
        return self.siege

    def leave(self) -> None:
        self.siege = None
        self._stack.close()


@pytest.fixture(scope="module")
def grounds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Grounds]:
    require_program("mosquitto", find_mosquitto())
    made = Grounds(tmp_path_factory)
    yield made
    made.leave()


@pytest.fixture(scope="module")
def learning_grounds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Grounds]:
    """With torch. A training takes long enough for an attacker to answer first, and its node stays in the job for the next attack."""
    require_program("mosquitto", find_mosquitto())
    job = {"method": {"name": "fedavg", "local_steps": 100}, "aggregation": {"rule": "mean", "strikes": 1000}}
    made = Grounds(tmp_path_factory, backend="torch", job=job)
    yield made
    made.leave()


@pytest.fixture(scope="module")
def cluster_grounds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Grounds]:
    """With a tree whose clusters average among themselves. A member stays in the job for the next attack."""
    require_program("mosquitto", find_mosquitto())
    made = Grounds(tmp_path_factory, job=JOBS["fog-d2d"] | {"aggregation": {"strikes": 1000}})
    yield made
    made.leave()


def held(grounds: Grounds, request: pytest.FixtureRequest) -> Iterator[AttackHarness]:
    failed = request.session.testsfailed
    whole = grounds.whole()
    yield whole
    if request.session.testsfailed > failed or whole.is_tainted:
        grounds.leave()


@pytest.fixture
def siege(grounds: Grounds, request: pytest.FixtureRequest) -> Iterator[AttackHarness]:
    yield from held(grounds, request)


@pytest.fixture
def learning(learning_grounds: Grounds, request: pytest.FixtureRequest) -> Iterator[AttackHarness]:
    yield from held(learning_grounds, request)


@pytest.fixture
def clusters(cluster_grounds: Grounds, request: pytest.FixtureRequest) -> Iterator[AttackHarness]:
    yield from held(cluster_grounds, request)
