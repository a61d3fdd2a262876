"""Rows that move between trainers: whatever happens, no row is twice in the model, and without faults each is in it
once.
"""

from __future__ import annotations

from random import Random

import pytest
from msgspec import convert
from msgspec.structs import replace

from fog_common.runtime.machine import Delivered, Event, Joined, Left
from fog_learning.job.compression import Compression
from fog_learning.job.participation import Participation
from fog_learning.job.sections import Arrivals, Data, Evaluation, JobFile, Privacy, Stragglers, Train
from fog_testkit.campaigns.oracles.moving_rows import ROWS_PER_INTERVAL, CodedMovingRowsOracle, MovingRowsOracle
from support.few import tiered_cases
from support.inline import InlineRun

SLOTS, ROUNDS, INTERVALS = 4, 12, 5
JOB = JobFile(
    "books",
    {"name": "network_aware", "local_steps": INTERVALS},
    {"name": "mlp"},
    data=Data("digits", arrive=Arrivals(ROUNDS * INTERVALS)),
    train=Train(rounds=ROUNDS),
    stragglers=Stragglers(),
    evaluation=Evaluation("none"),
    privacy=Privacy(share_samples=True),
)


class FaultyRun(InlineRun):
    """Trainers and the server die and come back."""

    def lose(self, name: str) -> None:
        """The task is gone for so long that the others are told."""
        self.leave(name)
        self.queue.extend((other, Left(self.peers[name])) for other in self.machines if other not in self.gone_tasks)

    def restart(self, name: str) -> None:
        self.values = {key: value for key, value in self.values.items() if key[0] != name}
        super().restart(name)

    def restart_quickly(self, name: str) -> None:
        """The task comes back from its last checkpoint before anybody gives it up."""
        self.leave(name)
        self.queue.extend(
            (other, Left(self.peers[name], in_order=True)) for other in self.machines if other not in self.gone_tasks
        )
        self.rejoin(name)

    def _pop_event(self) -> tuple[str, Event]:
        """A task learns of a new instance before it hears it."""
        name, event = super()._pop_event()
        if isinstance(event, Delivered):
            news = [
                (to, other)
                for to, other in self.queue
                if to == name and isinstance(other, Joined | Left) and other.peer.task == event.sender
            ]
            if news:
                self.queue.remove(news[0])
                self.queue.append((name, event))
                return news[0]
        return name, event

    def drive(self, random: Random, faults: int) -> None:
        fault_steps = {random.randrange(10, 2000) for _ in range(faults)}
        count = 0
        while self.finished is None:
            count += 1
            assert count < 20_000, f"no end: {self.machines[self.root].waiting(self.now)}"
            if count in fault_steps and self.records:
                name = random.choice(sorted(self.records))
                if name in self.gone_tasks:
                    self.rejoin(name)
                elif name != self.root and random.random() < 0.5:
                    self.lose(name)
                else:
                    self.restart_quickly(name)
            if not self.queue:
                self.rejoin(min(self.gone_tasks))
            self.step()


def faulty_run(random: Random, job: JobFile = JOB) -> FaultyRun:
    run = FaultyRun(
        replace(job, seed=random.randrange(1000)),
        (CodedMovingRowsOracle if job.compression else MovingRowsOracle)(job, {}, SLOTS),
        SLOTS,
    )
    run.order_rng = random
    return run


def duplicate_rows(run: InlineRun) -> list[str]:
    assert isinstance(run.backend, MovingRowsOracle)
    return run.backend.duplicate_rows(run.weights())


@pytest.mark.parametrize("seed", range(8))
def test_without_faults_each_row_is_in_the_model_once(seed: int):
    run = faulty_run(Random(seed))
    run.run()
    assert isinstance(run.backend, MovingRowsOracle)
    assert duplicate_rows(run) == []
    late = run.backend.arrived - set(run.weights())
    assert all(int(row.split(".")[1]) > (ROUNDS - 2) * INTERVALS for row in late), late


@pytest.mark.parametrize(("by", "window"), [("random", 1), ("fair", 2)])
def test_the_rows_of_an_unchosen_node_wait_and_are_all_in_the_model_once(by: str, window: int):
    job = replace(
        JOB, method={**JOB.method, "movement": {"window": window}}, participation=Participation(count=2, by=by)
    )
    run = FaultyRun(job, oracle := MovingRowsOracle(job, {}, SLOTS), SLOTS)
    run.run()
    assert [record.updates for record in run.closed_rounds.values()] == [2] * (ROUNDS - 1) + [SLOTS]
    assert sorted(run.weights()) == sorted(oracle.arrived)
    total = {
        name: sum(record.numbers[name] for record in run.closed_rounds.values())
        for name in ("rows_sent", "rows_discarded")
    }
    assert (
        total["rows_sent"] > 0
        and len(oracle.arrived) + total["rows_discarded"] == SLOTS * ROUNDS * INTERVALS * ROWS_PER_INTERVAL
    )
    assert {report.rows_per_interval for report in run.machines["planner"].reports.values()} == {ROWS_PER_INTERVAL}  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("seed", "sampled"),
    [
        *tiered_cases(((seed, False) for seed in range(400)), 6, 20),
        *tiered_cases(((seed, True) for seed in range(200)), 1, 3),
    ],
)
def test_no_row_counts_twice_despite_crashes(seed: int, sampled: bool):
    random = Random(seed)
    run = faulty_run(random, replace(JOB, participation=Participation(count=2) if sampled else None))
    run.drive(random, random.choice((1, 2, 6, 12, 24)))
    assert duplicate_rows(run) == []


@pytest.mark.parametrize("back_in", [4, 6], ids=["in the same round", "later"])
def test_an_update_that_was_lost_with_its_trainer_does_not_return_to_the_residual(back_in: int):
    job = replace(
        JOB, train=Train(rounds=8), stated_compression=convert({"up": {"topk": 0.2}, "down": "none"}, Compression)
    )
    run = FaultyRun(job, CodedMovingRowsOracle(job, {}, SLOTS), SLOTS)
    while "trainer-1" not in run.records or run.records["trainer-1"].label < 2 * 4:
        run.step()
    assert run.machines["trainer-1"].row_usage_by_round[4][1], "its update has rows of others"  # type: ignore[attr-defined]
    run.lose("trainer-1")
    while run.machines["server"].round < back_in:  # type: ignore[attr-defined]
        run.step()
    run.rejoin("trainer-1")
    run.run()
    assert duplicate_rows(run) == []
    assert run.closed_rounds[8].updates == SLOTS


@pytest.mark.parametrize("seed", tiered_cases(range(100), 1, 2))
def test_no_row_comes_back_through_the_residual(seed: int):
    random, sparse = Random(seed), convert({"up": {"topk": 0.04}, "down": {"topk": 0.05}}, Compression)
    run = faulty_run(
        random, replace(JOB, stated_compression=sparse, participation=Participation(count=3) if seed % 2 else None)
    )
    run.drive(random, 24)
    assert duplicate_rows(run) == []
    assert run.weights()["rows.weight"].any()
