"""The replay buffer of multi-agent Q-learning: the newest transitions in memory, backed by a log on disk.

Each agent has one, and so does the mixer, the participant that combines the agents' values, if it uses QMIX. They
request the ops `recall` to load it and `remember` to append a round. The rewards come in a report from the world, the
participant that runs the environment.

A transition has the same id in all buffers. The transitions of a round are numbered by time step, then by episode.
A cursor marks the end of the buffer. The log has one entry for each round. With T steps and E exploring (training)
episodes, an entry holds:

    seen      (T + 1, E, …)  an agent's observations, or the global states for the mixer of QMIX
    actions   (T, E)         an agent's actions
    rewards   (T, E)
    lengths   (E,)           the number of steps in each episode
    terminal  (E,)           whether each episode terminated, as opposed to being truncated
    cursors   (2, 4)         the cursor before and after the round
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.errors import OpError
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_learning.core.array_backend import JobBackend
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.data.random_streams import stream
from fog_learning.methods.marl.plan import team_settings_of

_Cursor = tuple[int, ...]
"""A round, the id after its last transition, and two numbers that name the attempt in which it was played.

A round is attempted again after a failure. `_ROUND` and `_END` are the positions of the first two parts.
"""
_ROUND: Final = 0
_END: Final = 1


class Transitions(NamedTuple):
    """A batch of transitions, one in each row."""

    observations: Array
    next_observations: Array
    actions: Array
    rewards: Array
    not_terminal: Array
    """0.0 after a terminal step, else 1.0."""


def transitions_of(entry: Arrays) -> Transitions:
    """Return the transitions of one log entry, in the order of their ids."""
    observations = entry["seen"]
    step_numbers = np.arange(1, len(entry["rewards"]) + 1)[:, None]
    in_episode = step_numbers <= entry["lengths"]
    not_terminal = ~((step_numbers == entry["lengths"]) & entry["terminal"])
    actions = entry["actions"][in_episode] if "actions" in entry else np.zeros(in_episode.sum())
    return Transitions(
        observations[:-1][in_episode],
        observations[1:][in_episode],
        actions.astype(np.int64),
        entry["rewards"][in_episode],
        not_terminal[in_episode].astype(np.float32),
    )


def sample_batch_ids(seed: int, round_number: int, first_id: int, end_id: int, updates: int, batch_size: int) -> Array:
    """Draw a round's batches of ids (updates, batch_size), uniformly with replacement from [first_id, end_id)."""
    return stream("batches of a replay", seed, round_number).randint(first_id, end_id, (updates, batch_size), np.int64)


class ReplayBuffer:
    """A ring buffer with the transitions from id `first_id` up to the cursor."""

    def __init__(self, capacity: int, cursor: _Cursor) -> None:
        self.capacity = capacity
        self.cursor = cursor
        self.first_id = cursor[_END]
        self._columns: list[Array] = []
        self._round_cursors: deque[_Cursor] = deque()
        """The cursor after each round that has transitions here."""

    @property
    def end_id(self) -> int:
        return self.cursor[_END]

    @property
    def observation_size(self) -> int:
        """The number of values in one observation. The buffer must not be empty."""
        return int(self._columns[0][0].size)

    @property
    def oldest_round(self) -> int:
        return self._round_cursors[0][_ROUND] if self._round_cursors else self.cursor[_ROUND] + 1

    def add(self, entry: Arrays) -> None:
        """Append a log entry. Raise OpError unless it has as many transitions as its cursors say."""
        transitions = transitions_of(entry)
        cursor = _cursors_of(entry)[1]  # the cursor after the round
        if self.end_id + len(transitions.observations) != cursor[_END]:
            raise OpError(
                f"the episodes of round {cursor[_ROUND]} have {len(transitions.observations)} transitions, "
                f"the world has reported {cursor[_END] - self.end_id}"
            )
        if not self._columns:
            self._columns = [np.empty((self.capacity, *column.shape[1:]), column.dtype) for column in transitions]
        positions = np.arange(self.end_id, cursor[_END])[-self.capacity :] % self.capacity
        for ring, column in zip(self._columns, transitions, strict=True):
            ring[positions] = column[-self.capacity :]
        self.cursor = cursor
        self.first_id = max(self.first_id, cursor[_END] - self.capacity)
        self._round_cursors.append(cursor)
        while self._round_cursors[0][_END] <= self.first_id:
            self._round_cursors.popleft()

    def get_transitions(self, ids: Array) -> Transitions:
        positions = ids % self.capacity
        return Transitions(*(ring.take(positions, axis=0) for ring in self._columns))

    @classmethod
    def from_log(cls, log: TaskLog, capacity: int, cursor: _Cursor) -> ReplayBuffer:
        """Rebuild the buffer from the log entries that lead up to `cursor` without a gap.

        An entry from another attempt at a round has a different cursor, and so is not used.
        """
        entries = []
        expected_cursor = cursor
        while cursor[_END] - expected_cursor[_END] < capacity:
            content = log.read(expected_cursor[_ROUND])
            if content is None:
                break
            entry = Arrays.decode(content)
            cursor_before, cursor_after = _cursors_of(entry)
            if cursor_after != expected_cursor:
                break
            entries.append(entry)
            expected_cursor = cursor_before
        replay = cls(capacity, expected_cursor)
        for entry in reversed(entries):
            replay.add(entry)
        return replay


def _cursors_of(entry: Arrays) -> list[_Cursor]:
    return [tuple(row) for row in entry["cursors"].tolist()]


@dataclass(slots=True)
class Trajectory:
    """An agent's exploring episodes so far, step by step."""

    observations: list[Array] = field(default_factory=list)
    actions: list[Array] = field(default_factory=list)


def recall(backend: JobBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the `replay` buffer that ends at the cursor in `argument`, and report its `first` id.

    It is rebuilt from the log unless the input `replay` already ends there.
    """
    replay = inputs["replay"]
    log = inputs["log"]
    cursor = tuple(inputs["argument"])
    if replay is None or replay.cursor != cursor:
        # The setting `replay` is the buffer's capacity.
        replay = ReplayBuffer.from_log(log, team_settings_of(backend.job).replay, cursor)
    # Keep one more round, in case the mixer resumes from a replica of its previous checkpoint.
    log.trim(replay.oldest_round - 1)
    return {"replay": replay}, {"first": float(replay.first_id)}


def remember(backend: JobBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Append a round to `replay`, in place, and to the log. Raise OpError for a malformed report.

    `argument` is the cursor after the round and the world's report. An agent also passes its trajectory as `lived`,
    because its report has only the last observations.
    """
    replay = inputs["replay"]
    cursor, report = inputs["argument"]
    entry = _build_log_entry(Arrays.decode(report), team_settings_of(backend.job).episodes, inputs.get("lived"))
    entry["cursors"] = np.array([replay.cursor, tuple(cursor)], np.int64)
    replay.add(entry)
    # If the disk is full, the log drops the entry, and the round stays in memory only.
    inputs["log"].append(cursor[_ROUND], bytes(entry.encode()))
    return {}, {}


def _build_log_entry(report: Arrays, episodes: int, trajectory: Trajectory | None) -> Arrays:
    if report.keys() != {"seen", "rewards", "lengths", "terminal"} or report["seen"].ndim < 3:
        raise OpError("the world's report of the episodes has other arrays than seen, rewards, lengths and terminal")
    if trajectory is None:
        steps = len(report["seen"]) - 1
        observations_shape = (steps + 1, episodes, *report["seen"].shape[2:])
    else:
        steps = len(trajectory.observations)
        observations_shape = (1, *trajectory.observations[0].shape)
    expected_layouts = {
        "seen": (observations_shape, "float32"),
        "rewards": ((steps, episodes), "float32"),
        "lengths": ((episodes,), "int64"),
        "terminal": ((episodes,), "bool"),
    }
    for name, (shape, dtype) in expected_layouts.items():
        if (report[name].shape, report[name].dtype.name) != (shape, dtype) or not np.isfinite(report[name]).all():
            raise OpError(f"`{name}` in the world's report of the episodes is not a finite {dtype} {shape}")
    if trajectory is None:
        return Arrays(report)
    return Arrays(
        {
            **report,
            "seen": np.stack([*trajectory.observations, report["seen"][0]]),
            "actions": np.stack(trajectory.actions),
        }
    )
