"""The test oracle that checks hierarchical averaging with compression after a simulation with injected faults.

Each cluster's head (its aggregator) sends the mean of its members' updates up a tree, whose root is the server. Every
sender uses error feedback, so this must hold: what the root counted + residuals + reported losses = what was computed.
A residual is lost if the sender loses its disk.

Each amount is a change of the weights multiplied by its number of examples, `n`. The oracle runs the ops (named tensor
computations) of all tasks, and traces the final weights back through them, so the check trusts nothing that a task
reports. For each sender, the equation covers everything up to its last update that was counted.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from fog_learning.compression.ops import RESIDUAL_KEY, decode_update
from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.campaigns.oracles.vectors import TOLERANCE, VectorOracle


class TracedCodedUpdate(NamedTuple):
    """A compressed update.

    `code` is its bytes, `change` the change of the weights before compression, and `sent` the decoded update.
    `previous` is the update whose residual went into this one. If this is the aggregate of a compressed cluster,
    `parts` holds the updates in it with their numbers of examples.
    """

    task: str
    round: int
    code: bytes
    change: Array
    sent: Array
    residual: Array
    previous: TracedCodedUpdate | None
    parts: tuple[tuple[TracedCodedUpdate, float], ...]
    pending: tuple[TracedCodedUpdate, ...]
    """The trainer's updates for this round or later ones from before the root rolled back.

    They return to the residual once their round is closed.
    """


class TracedAverage(NamedTuple):
    """How a cluster head made some weights: the weights that it started from, and the updates that it applied."""

    start: bytes
    parts: tuple[tuple[TracedCodedUpdate, float], ...]


class Balance(NamedTuple):
    """The terms of the equation `counted + residuals + lost = computed`."""

    counted: Array
    residuals: Array
    lost: Array
    computed: Array
    lost_norms: list[float]
    """The norm of each lost residual, and of what a root had counted but not yet sent down when it had to resume from
    another node's copy of its checkpoint.
    """
    returned: int
    """The number of updates that were not counted, but reached the model through a residual."""

    @property
    def error(self) -> float:
        return float(
            np.linalg.norm(self.counted + self.residuals + self.lost - self.computed) / np.linalg.norm(self.computed)
        )


class CodedTreeOracle(VectorOracle):
    """Serves as the job's backend, records how each update and mean was made, and checks the balance.

    A reference is the approximate model that a head's members receive in place of its exact weights. The
    inherited `form` converts between a model's tensors and one flat vector. In the names of ops, to code means to
    compress.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._root = ""
        self._updates: dict[bytes, dict[str, TracedCodedUpdate]] = {}  # by code and task
        self._by_residual: dict[tuple[str, bytes], TracedCodedUpdate] = {}
        self._sums: dict[tuple[str, bytes], tuple[tuple[TracedCodedUpdate, float], ...]] = {}
        self._averages: dict[str, dict[bytes, TracedAverage]] = {}
        self._reference_sources: dict[bytes, bytes] = {}  # a reference model -> the weights for which it stands

    def _key(self, model: Mapping[str, Array]) -> bytes:
        return self.form.flatten(model).tobytes()

    def _vector(self, key: bytes) -> Array:
        return np.frombuffer(key, self.dtype).astype(np.float64)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        parts = () if inputs.get("sum") is None else self._sums.get((task, self._key(inputs["sum"])), ())
        outputs, metrics = super().run(op, task, inputs, params)
        match op:
            case "first_reference":  # the root is the first to make the initial model
                self._root = self._root or task
            case "code_update":
                update = self._trace_update(task, inputs, params, outputs)
                self._by_residual[task, self.encode(outputs["rest"])] = update
                self._updates.setdefault(update.code, {})[task] = update
            case "accumulate_coded":
                added = self._update_sent_to(task, self.encode(inputs["add"]))
                self._sums[task, self._key(outputs["sum"])] = (*parts, (added, float(params["n"])))
            case "apply_sum":
                average = TracedAverage(self._key(inputs["weights"]), parts)
                self._averages.setdefault(task, {})[self._key(outputs["weights"])] = average
            case "code_change":  # a head compresses its change of the model, which gives the next reference
                self._reference_sources[self._key(outputs["reference"])] = self._key(inputs["weights"])
        return outputs, metrics

    def _trace_update(
        self, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any], outputs: Mapping[str, Any]
    ) -> TracedCodedUpdate:
        """Describe a run of the op that compresses an update.

        Among its inputs, `rest` is the residual, back0, back1 … are earlier updates that return to the residual or
        leave it again, and `known` is the last change of the model, which some codecs need.
        """
        weights = self._key(inputs["weights"])
        round_number = int(params.get("round", 0))
        previous = self._by_residual[task, self.encode(inputs["rest"])] if "rest" in inputs else None
        returned_codes = {self.encode(value) for name, value in inputs.items() if name.startswith("back")}
        earlier = (*previous.pending, previous) if previous is not None and round_number else ()
        pending = tuple(
            update for update in earlier if update.round >= round_number and update.code not in returned_codes
        )
        change = self._vector(weights) - self.form.flatten(inputs["reference"])
        average = self._averages.get(task, {}).get(weights)
        residual = outputs["rest"][RESIDUAL_KEY].astype(np.float64)
        known_vector = self.form.unpack(inputs["known"])[0] if "known" in inputs else None
        sent = decode_update(self.form, outputs["coded"], known_vector)[0]
        return TracedCodedUpdate(
            task,
            round_number,
            self.encode(outputs["coded"]),
            change,
            sent,
            residual,
            previous,
            average.parts if average else (),
            pending,
        )

    def _update_sent_to(self, head: str, code: bytes) -> TracedCodedUpdate:
        """Find the update with these bytes that was sent to `head`.

        A head with one member may send the same bytes as that member, so this picks the highest sender below `head`.
        """
        below = [
            update
            for update in self._updates[code].values()
            if head not in {nested.task for nested, _ in _with_nested_updates([(update, 0.0)])}
        ]
        return max(below, key=lambda update: len(_with_nested_updates(update.parts)))

    def rounds(self, weights: bytes) -> list[tuple[Array, tuple[tuple[TracedCodedUpdate, float], ...], float]]:
        """Return the rounds that led to these encoded weights.

        Each is (change of the root's weights, updates, norm of what the root lost before the round).
        """
        rounds = []
        key = self._key(self.decode(weights))
        averages = self._averages[self._root]
        while (average := averages.get(key)) is not None:
            start = self._vector(average.start)
            change = self._vector(key) - start
            if average.start in averages:
                key = average.start
            else:  # the round may have started from a reference, which stands for the weights that it approximates
                key = self._reference_sources.get(average.start, average.start)
            dropped = float(np.linalg.norm(self._vector(key) - start))
            rounds.append((change, average.parts, dropped if dropped > TOLERANCE else 0.0))
        return rounds[::-1]

    def balance(self, weights: bytes) -> Balance:
        """Add up the terms of the equation over the rounds that led to these encoded weights.

        From each counted update, this follows the sender's residuals back to its last counted update. The updates on
        the way were not counted, but have arrived through the residual. If the trail ends early, a residual was lost.
        """
        counted, lost, computed = np.zeros((3, len(self.form.flatten(self.form.template))))
        last_counted: dict[str, tuple[TracedCodedUpdate, float]] = {}
        lost_norms: list[float] = []
        returned = 0
        for change, parts, dropped in self.rounds(weights):
            if dropped:
                lost_norms.append(dropped)
            counted += sum(n for _, n in parts) * change
            for update, n in _with_nested_updates(parts):
                previous, previous_n = last_counted.get(update.task, (None, 0.0))
                ancestor: TracedCodedUpdate | None = update
                while ancestor is not None and not _is_same_update(ancestor, previous):
                    if not update.parts:  # only trainers compute, and heads pass their members' changes on
                        computed += n * ancestor.change
                    if ancestor is not update:
                        returned += 1
                    ancestor = ancestor.previous
                if ancestor is None and previous is not None:
                    lost += previous_n * _retained_change(previous)
                    lost_norms.append(float(np.linalg.norm(previous.residual)))
                last_counted[update.task] = update, n
        residuals = np.sum([n * _retained_change(update) for update, n in last_counted.values()], 0)
        return Balance(counted, residuals, lost, computed, lost_norms, returned)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Check a finished job, given its status, its final weights and the numbers (`slots`) of its trainers."""
        balance = self.balance(weights)
        history = status["history"]
        violations = list(self.violations)
        if balance.error > TOLERANCE:
            violations.append(
                f"counted + residuals + losses differ from what was computed by {balance.error:.2g} of it"
            )
        examples = [sum(n for _, n in parts) for _, parts, _ in self.rounds(weights)]
        if examples != [record["examples"] for record in history]:
            violations.append(f"the rounds of the final weights have {examples} examples, unlike those of the history")
        reported_norm = history[-1].get("lost_norm", 0.0)
        if not math.isclose(reported_norm, sum(balance.lost_norms), rel_tol=1e-4, abs_tol=TOLERANCE):
            violations.append(
                f"residuals of the norms {balance.lost_norms} are lost, and the history says {reported_norm}"
            )
        slot_count = len(list(slots))
        # The second value says whether every round counted the updates of all trainers.
        return Verdict(violations, all(record["slots"] == slot_count for record in history))


def _with_nested_updates(parts: Iterable[tuple[TracedCodedUpdate, float]]) -> list[tuple[TracedCodedUpdate, float]]:
    """Return these updates and, recursively, all updates aggregated in them."""
    flattened = []
    for update, n in parts:
        flattened.append((update, n))
        flattened += _with_nested_updates(update.parts)
    return flattened


def _retained_change(update: TracedCodedUpdate) -> Array:
    """Return what the sender still held back after this update: its residual and its pending updates."""
    return sum((pending.sent for pending in update.pending), update.residual)


def _is_same_update(one: TracedCodedUpdate, other: TracedCodedUpdate | None) -> bool:
    """Compare updates by their residuals, because a task that has rolled back makes the same update again."""
    return other is not None and np.array_equal(one.residual, other.residual)
