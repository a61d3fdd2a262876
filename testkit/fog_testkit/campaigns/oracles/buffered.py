"""The test oracle that checks a job with asynchronous rounds after a simulation with injected faults.

As in FedBuff (Nguyen et al. 2022), the server closes a round whenever its buffer of updates is full. The job's history
lists each round's updates in its `order`, as (slot, local round, base). A slot is one node's numbered part of the
training data, a local round (or turn) counts that node's trainings, and the base (or version) is the number of
rounds that had closed in the model that it trained from.

The oracle runs the job's ops (named tensor computations) in NumPy on a small model. Training is a formula of the slot,
its local round and the weights, so the job can be replayed from its history.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from fog_learning.compression.ops import RESIDUAL_KEY, decode_update
from fog_learning.compression.vectors import VectorLayout
from fog_learning.core.array_backend import run_numpy_op
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.registry import method_of
from fog_learning.job.sections import Asynchrony, JobFile
from fog_sim.replay import replay
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.standins.integers import StandinBackend, examples

MODEL_SIZE: Final = 256
TOLERANCE: Final = 1e-6


def _mean_magnitude(weights: Arrays) -> float:
    """Return a value that tells models apart, for use as the loss of a federated evaluation."""
    return float(np.abs(weights["w"]).mean())


class BufferedOracle(StandinBackend):
    """Serves as the job's backend, and checks that replaying the history gives the final weights bit for bit."""

    violations: tuple[str, ...] = ()
    """The errors found while the job runs. This oracle finds all of its errors afterwards, in `verify`."""
    untrained_tensors: frozenset[str] = frozenset()

    def initial_arrays(self) -> Arrays:
        return Arrays({"w": np.zeros(MODEL_SIZE, np.float32)})

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return np.dtype(np.float32)

    def count_rows(self, slot: int) -> int:
        return examples(slot)

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Any], dict[str, float]]:
        if op == "evaluate":
            return {}, {"accuracy": 0.5, "loss": 1.0, "examples": 100.0}
        if op == "evaluate_local":
            return {}, {
                "accuracy": 0.5,
                "loss": _mean_magnitude(inputs["weights"]),
                "examples": float(examples(int(params["slot"]))),
            }
        if op != "train":
            return run_numpy_op(self, method_of(self.job).op(op), task, inputs, params)
        slot = int(params["slot"])
        old_weights = inputs["weights"]["w"]
        target = np.random.default_rng([slot, int(params["round"])]).standard_normal(MODEL_SIZE, np.float32)
        new_weights = Arrays({"w": old_weights + (target - old_weights) / 16})
        return {"weights": new_weights}, {"examples": float(examples(slot)), "loss": 1.0}

    @staticmethod
    def encode(value: Any) -> bytearray:
        return bytearray(Arrays.encode(value))

    def decode(self, content: bytes | bytearray | memoryview) -> Any:
        return Arrays.decode(content)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Compare a finished job with the replay of its history. The verdict also says whether all rounds were full."""
        assert self.job.rounds is not None
        orders = [record["order"] for record in status["history"]]
        violations = list(counting_violations(self.job.rounds, orders))
        if not violations:
            violations = list(self._weight_violations(orders, weights))
        if self.job.evaluation.where == "federated" and not violations:
            violations = list(self._evaluation_violations(status["history"], weights))
        return Verdict(violations, all(len(order) == self.job.rounds.buffer for order in orders))

    def _evaluation_violations(self, history: Sequence[Mapping[str, Any]], weights: bytes) -> Iterator[str]:
        """Check that the result was evaluated, and that each evaluation used its round's model.

        The history has an evaluation's loss as `rated_loss`. With compression, only the last round's model is known.
        """
        for round_number, record in enumerate(history, 1):
            is_last = round_number == len(history)
            loss = record.get("rated_loss")
            if is_last or (loss is not None and self.job.compression is None):
                if is_last:
                    model = self.decode(weights)
                else:
                    model = replay(self.job, self, [earlier["order"] for earlier in history[:round_number]], {})
                if loss is None or abs(loss - _mean_magnitude(model)) > 1e-12:
                    yield f"round {round_number}: the evaluation gives {loss}, and its model {_mean_magnitude(model)}"

    def _weight_violations(self, orders: Sequence[Sequence[Sequence[int]]], weights: bytes) -> Iterator[str]:
        if self.encode(replay(self.job, self, orders, {})) != weights:
            yield "the final weights are not those of the order that the history names"


class TrainerAccount(NamedTuple):
    """A trainer's running totals after one update.

    `computed` is the sum of all its changes, and `residual` what error feedback still holds back of them.
    `sent_updates` maps each encoded update that is not in `residual` to its local round.
    """

    slot: int
    local_round: int
    computed: Array
    residual: Array
    sent_updates: dict[bytes, int]


class CodedBufferedOracle(BufferedOracle):
    """Checks for each trainer of a compressed ("coded") job that counted updates + residual = what it computed."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._accounts: dict[bytes, TrainerAccount] = {}  # by the bytes of the update, and of the residual behind it
        self._steps: dict[bytes, tuple[bytes, list[bytes]]] = {}  # weights -> (the weights before, the updates between)

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Any], dict[str, float]]:
        outputs, metrics = super().run(op, task, inputs, params)
        if op == "advance":  # the server applies the buffered updates add0, add1 …
            updates = [self._content_key(inputs[f"add{i}"]) for i in range(int(params["updates"]))]
            self._steps[self._content_key(outputs["weights"])] = (self._content_key(inputs["weights"]), updates)
        if op == "server_opt":  # the server optimiser turns the result of "advance" into the next weights
            self._steps[self._content_key(outputs["weights"])] = self._steps[self._content_key(inputs["mean"])]
        if op == "code_change":
            # The reference is the approximate model that trainers receive. The server continues from it if it is exact,
            # or when it resumes from another node's copy of its checkpoint.
            self._steps[self._content_key(outputs["reference"])] = self._steps[self._content_key(inputs["weights"])]
        if op == "code_update":
            # A trainer compresses an update. `rest` is its residual, and back0, back1 … are earlier updates that it
            # returns to the residual or takes out of it again.
            if "rest" in inputs:
                previous = self._accounts[self._content_key(inputs["rest"])]
            else:
                previous = TrainerAccount(0, 0, np.zeros(MODEL_SIZE), np.zeros(MODEL_SIZE), {})
            toggled_updates = {self._content_key(update) for name, update in inputs.items() if name.startswith("back")}
            coded_update = self._content_key(outputs["coded"])
            local_round = int(params["round"])
            # Each toggled update changes sides, into the residual or out of it.
            outside_residual = previous.sent_updates.keys() ^ toggled_updates
            sent_updates = {earlier: self._accounts[earlier].local_round for earlier in outside_residual}
            sent_updates[coded_update] = local_round
            computed = previous.computed + inputs["weights"]["w"] - inputs["reference"]["w"]
            slot = int(task.rpartition("-")[2])  # a task is named like "trainer-3"
            account = TrainerAccount(slot, local_round, computed, outputs["rest"][RESIDUAL_KEY], sent_updates)
            outputs["rest"]["serial"] = np.array([len(self._accounts)])  # tells a lossless codec's residuals apart
            self._accounts[coded_update] = self._accounts[self._content_key(outputs["rest"])] = account
        return outputs, metrics

    def _content_key(self, value: Arrays) -> bytes:
        return bytes(self.encode(value))

    def _weight_violations(self, orders: Sequence[Sequence[Sequence[int]]], weights: bytes) -> Iterator[str]:
        counted: dict[int, list[bytes]] = {}  # slot -> its updates, the newest first
        for round_number, order in reversed(list(enumerate(orders, 1))):
            weights, updates = self._steps.get(weights, (b"", []))
            in_model = [
                (self._accounts[coded_update].slot, self._accounts[coded_update].local_round)
                for coded_update in updates
            ]
            in_history = sorted((slot, local_round) for slot, local_round, _ in order)
            if in_model != in_history:
                yield f"round {round_number}: the model has other updates than the history names"
                return
            for coded_update in updates:
                counted.setdefault(self._accounts[coded_update].slot, []).append(coded_update)
        layout = VectorLayout(self.initial_arrays(), ())
        for slot, coded_updates in counted.items():
            last = self._accounts[coded_updates[0]]
            # These were sent to a server that has since rolled back. They did not count, and the trainer has not yet
            # returned them to its residual.
            rolled_back_updates = [
                coded_update
                for coded_update, local_round in last.sent_updates.items()
                if local_round >= last.local_round and coded_update != coded_updates[0]
            ]
            sent = sum(
                decode_update(layout, self.decode(coded_update))[0].astype(np.float64)
                for coded_update in [*coded_updates, *rolled_back_updates]
            )
            error = np.linalg.norm(sent + last.residual - last.computed) / np.linalg.norm(last.computed)
            if error > TOLERANCE:
                yield f"slot {slot}: counted updates and residual differ from what was computed, by {error:.2g} of it"


def counting_violations(settings: Asynchrony, orders: Sequence[Sequence[Sequence[int]]]) -> Iterator[str]:
    """Check the updates that the rounds counted. `orders` has one list of (slot, local round, base) per round.

    A slot's local rounds must count once and in order, each trained from a model that contains the previous one. One
    may be missing only if it could have been too stale, and no counted update may be too stale.
    """
    last_counted: dict[int, tuple[int, int]] = {}  # slot -> (local round, round in which it counted)
    max_staleness = len(orders) if settings.max_staleness is None else settings.max_staleness
    for round_number, order in enumerate(orders, 1):
        if not 0 < len(order) <= settings.buffer:
            yield f"round {round_number} has {len(order)} updates"
        for slot, local_round, base in order:
            previous_local_round, counted_in = last_counted.get(slot, (0, 0))
            skipped_count = local_round - previous_local_round - 1
            if local_round <= previous_local_round or base < counted_in:
                yield (
                    f"round {round_number}: turn {local_round} of slot {slot} from version {base} counts after turn "
                    f"{previous_local_round} in round {counted_in}"
                )
            # A skipped update must have been too stale, which takes max_staleness + 1 rounds for each.
            elif base - counted_in < skipped_count * (max_staleness + 1):
                yield (
                    f"round {round_number}: "
                    f"slot {slot} has lost an update between its turns {previous_local_round} and {local_round}"
                )
            staleness = round_number - 1 - base
            if not 0 <= staleness <= max_staleness:
                yield f"round {round_number}: the update of slot {slot} is of version {base}"
            last_counted[slot] = (local_round, round_number)
