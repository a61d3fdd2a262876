"""Any order of messages, deaths and returns, with ops on digests: each round is that of one process with the same
sources, bit for bit.
"""

from __future__ import annotations

from random import Random

import pytest

from fog_common.runtime.machine import Finish, OpCompleted, OpFailed, RunOp, Send
from fog_common.wire.control.slots import Slots
from fog_learning.job.sections import Data, Evaluation, JobFile, Train
from fog_testkit.standins.integers import StandinBackend
from fog_testkit.standins.vertical import train_reference
from support.churn import ChurningRun
from support.few import tiered_cases

SOURCES, ROUNDS, ROUND = 3, 12, 5


def random_job(random: Random) -> JobFile:
    """Return a job with one to three segments, and random intervals for branch averaging, checkpoints and evaluation."""
    method = {
        "name": "fpl",
        "junction": {"before": "fc2"},
        "stages": random.choice(([], ["head"], ["fc3", "head"])),
        "round_steps": ROUND,
        "save_every": random.choice((ROUND, 2 * ROUND, 3 * ROUND)),
        "share_branches_every": random.choice((0, 3, ROUND)),
    }
    evaluation = Evaluation(random.choice(("central", "federated", "none")), every=random.choice((1, 3)))  # type: ignore[arg-type]
    data = Data("digits", local=evaluation.where == "federated")
    return JobFile(
        "orders",
        method,
        {"name": "mlp", "hidden": [8, 8, 8]},
        data=data,
        train=Train(rounds=ROUNDS),
        evaluation=evaluation,
    )


def churning_run(job: JobFile) -> ChurningRun:
    return ChurningRun(job, StandinBackend(job, {f"source-{slot}": slot for slot in range(SOURCES)}, SOURCES), SOURCES)


def compare(run: ChurningRun, job: JobFile) -> list[set[int]]:
    """Check each round of the finished job against single-process training, and return the slots of each round."""
    records = [run.closed_rounds[number] for number in sorted(run.closed_rounds)]
    assert [record.round for record in records] == list(range(1, ROUNDS + 1))
    present = [{slot for slot in range(SOURCES) if Slots.in_bits(slot, record.slots)} for record in records]
    weights, metrics = train_reference(present, job.method, SOURCES)
    for record, (loss, accuracy) in zip(records, metrics, strict=True):
        assert record.numbers["loss"] == loss, f"round {record.round} of {present}"
        evaluated = job.evaluation.where != "none" and (
            record.round % job.evaluation.every == 0 or record.round == ROUNDS
        )
        lost = (
            job.evaluation.where == "federated" and "accuracy" not in record.numbers
        )  # features that a checkpoint does not hold
        assert record.numbers.get("accuracy") == (accuracy if evaluated and not lost else None), (
            f"round {record.round} of {present}"
        )
    if len(present[-1]) == SOURCES:
        assert list(run.weights().values) == weights
    return present


@pytest.mark.parametrize("seed", tiered_cases(range(400), 4, 20))
def test_rounds_are_those_of_one_process_with_the_same_sources(seed: int) -> None:
    random = Random(seed)
    job = random_job(random)
    run = churning_run(job)
    run.order_rng = random
    tasks = sorted(run.machines)
    run.drive(
        {
            random.randrange(10, 2500): (random.choice(tasks), random.random() < 0.55)
            for _ in range(random.choice((2, 6, 12, 24)))
        }
    )
    compare(run, job)


def test_a_branch_keeps_its_steps_if_source_and_junction_crash_around_a_checkpoint() -> None:
    """The junction has a checkpoint that the source lacks: without the source it goes on from an older one, which both
    have.
    """
    method = {"name": "fpl", "junction": {"before": "fc2"}, "round_steps": ROUND}
    job = JobFile(
        "orders",
        method,
        {"name": "mlp", "hidden": [8, 8, 8]},
        train=Train(rounds=ROUNDS),
        evaluation=Evaluation("none"),
    )
    run = churning_run(job)
    while "junction" not in run.records or run.records["junction"].label < 3:
        run.step()
    assert run.records["source-0"].label == 2
    run.leave("source-0")
    while run.records["source-1"].label + run.records["source-2"].label < 6:
        run.step()
    run.leave("junction")
    run.rejoin("junction")
    while run.records["junction"].label < 6:
        run.step()
    run.rejoin("source-0")
    run.drive({})
    assert compare(run, job) == [{0, 1, 2}] * 2 + [{1, 2}] * 5 + [{0, 1, 2}] * 5


def test_the_junction_sends_gradients_before_updating_and_a_failed_update_ends_the_job() -> None:
    run = churning_run(random_job(Random(0)))
    while not (isinstance(event := run.queue[0][1], OpCompleted) and event.tag[0] == "stepped"):
        run.step()
    junction = run.machines[run.root]
    *sent, update = (command for command in junction.step(event, 0.0) if isinstance(command, Send | RunOp))
    assert isinstance(update, RunOp)
    assert (len(sent), update.op) == (SOURCES, "segment_update")
    (finish,) = (
        command for command in junction.step(OpFailed(update.tag, "out of memory"), 0.0) if isinstance(command, Finish)
    )
    assert finish.why == "the update failed in step 1: out of memory"
