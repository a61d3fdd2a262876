"""The replay buffer of one task, and how it is restored from the log."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_common.errors import OpError
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_learning.core.arrays import Arrays
from fog_learning.methods.marl.ops.replay import ReplayBuffer, recall, remember, sample_batch_ids, transitions_of
from fog_learning.validation.job_reader import job_from
from support.few import example_count

CAPACITY = 12
METHOD = {"name": "marl", "agents": 1, "environment": {"name": "uav"}, "episodes": 2, "replay": CAPACITY}
BACKEND: Any = SimpleNamespace(
    job=job_from({"name": "t", "method": METHOD, "model": {"name": "mlp"}, "train": {"batch_size": 4}})
)


def report(mark: int, lengths: tuple[int, int] = (3, 2)) -> Arrays:
    """An observation is mark + step / 8 + copy / 64. The first episode is cut off, the second is terminal."""
    steps = max(lengths)
    seen = (
        mark + np.arange(steps + 1, dtype=np.float32)[:, None, None] / 8 + np.arange(2, dtype=np.float32)[:, None] / 64
    )
    return Arrays(
        {"seen": seen, "rewards": -seen[1:, :, 0], "lengths": np.array(lengths), "terminal": np.array([False, True])}
    )


def restore_replay(log: MemoryLog, cursor: tuple[int, ...], replay: ReplayBuffer | None = None) -> ReplayBuffer:
    found: ReplayBuffer = recall(BACKEND, "t", {"replay": replay, "log": log, "argument": cursor}, {})[0]["replay"]
    return found


def record_round(replay: ReplayBuffer, log: MemoryLog, attempt: int, episodes: Arrays | None = None) -> ReplayBuffer:
    episodes = episodes or report(attempt)
    cursor = (replay.cursor[0] + 1, replay.end_id + int(episodes["lengths"].sum()), 1, attempt)
    remember(BACKEND, "t", {"replay": replay, "log": log, "argument": (cursor, bytes(episodes.encode()))}, {})
    return replay


def stored_observations(replay: ReplayBuffer) -> list[float]:
    return (
        replay.get_transitions(np.arange(replay.first_id, replay.end_id)).observations[:, 0].tolist()
        if replay.first_id < replay.end_id
        else []
    )


def test_an_early_end_adds_no_transitions_and_only_terminal_steps_stop_bootstrapping():
    rows = transitions_of(report(0))
    assert (64 * rows.observations[:, 0]).tolist() == [0, 1, 8, 9, 16]
    assert (64 * rows.next_observations[:, 0]).tolist() == (-64 * rows.rewards).tolist() == [8, 9, 16, 17, 24]
    assert rows.not_terminal.tolist() == [1, 1, 1, 0, 1]


@settings(max_examples=example_count(60))
@given(
    st.lists(
        st.tuples(st.integers(1, 9), st.integers(1, 9), st.sampled_from(["kept", "crash", "again"])),
        min_size=1,
        max_size=10,
    )
)
def test_the_replay_holds_the_newest_transitions_of_committed_rounds_once_each(rounds: list[tuple[int, int, str]]):
    """crash: the memory is lost after the round. again: the round is played anew."""
    log, cursor, replay, expected = MemoryLog(), (0, 0, 0, 0), None, []
    for attempt, (one, other, fate) in enumerate(rounds, 1):
        replay = record_round(
            restore_replay(log, cursor, replay), log, attempt, episodes := report(attempt, (one, other))
        )
        if fate != "again":
            cursor, expected = replay.cursor, expected + transitions_of(episodes).observations[:, 0].tolist()
        replay = restore_replay(log, cursor, None if fate == "crash" else replay)
        assert stored_observations(replay) == expected[-CAPACITY:]
        assert len(log.entry_numbers()) <= CAPACITY // 2 + 2


def test_an_old_log_is_ignored_if_its_last_round_was_replayed_elsewhere():
    log = MemoryLog()
    old = record_round(record_round(restore_replay(log, (0, 0, 0, 0)), log, 1), log, 2)
    replay = restore_replay(log, (*old.cursor[:3], 3))
    assert (replay.first_id, replay.end_id) == (10, 10)
    assert (
        stored_observations(restore_replay(log, record_round(replay, log, 4).cursor))
        == transitions_of(report(4)).observations[:, 0].tolist()
    )


def test_a_round_that_was_not_logged_stays_in_memory_and_is_lost_in_a_crash():
    log, lost = MemoryLog(), MemoryLog()
    replay = record_round(record_round(record_round(restore_replay(log, (0, 0, 0, 0)), log, 1), lost, 2), log, 3)
    assert (restore_replay(log, replay.cursor, replay).first_id, restore_replay(log, replay.cursor).first_id) == (3, 10)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"rewards": np.full((3, 2), np.nan, np.float32)}, "`rewards` .* not a finite float32"),
        ({"rewards": np.zeros((2, 2), np.float32)}, r"`rewards` .* \(3, 2\)"),
        ({"lengths": np.array([9, 2])}, "have 5 transitions, the world has reported 11"),
        ({"more": np.zeros(1)}, "other arrays"),
    ],
)
def test_a_malformed_report_changes_nothing(change: dict[str, Any], words: str):
    log = MemoryLog()
    replay = restore_replay(log, (0, 0, 0, 0))
    with pytest.raises(OpError, match=words):
        record_round(replay, log, 1, Arrays({**report(1), **change}))
    assert (replay.end_id, log.entry_numbers()) == (0, [])


def test_batches_are_a_function_of_seed_round_and_range_and_reach_both_ends():
    ids = sample_batch_ids(1, 2, 10, 20, 50, 8)
    assert ids.shape == (50, 8) and set(ids.ravel()) == set(range(10, 20))
    assert np.array_equal(ids, sample_batch_ids(1, 2, 10, 20, 50, 8))
    assert not np.array_equal(ids, sample_batch_ids(1, 3, 10, 20, 50, 8)) and not np.array_equal(
        ids, sample_batch_ids(2, 2, 10, 20, 50, 8)
    )
