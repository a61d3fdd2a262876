"""The book of a job with asynchronous rounds: the real plain ops on a small model, and a training that depends on slot, turn and weights."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from fog_lab.campaigns.oracles.base import Verdict
from fog_learning.compression.ops import REST, decoded
from fog_learning.compression.vectors import VectorForm
from fog_learning.core.array_backend import run_plain
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.registry import method_of
from fog_learning.job.sections import Asynchrony, JobFile
from fog_sim.replay import replay
from fog_sim.standins.integers import StandinBackend, examples

VALUES: Final = 256
TOLERANCE: Final = 1e-6


def _size(weights: Arrays) -> float:
    """The loss of a federated evaluation, which tells one model from another."""
    return float(np.abs(weights["w"]).mean())


class BufferBook(StandinBackend):
    violations: tuple[str, ...] = ()
    untrained: frozenset[str] = frozenset()

    def first_arrays(self) -> Arrays:
        return Arrays({"w": np.zeros(VALUES, np.float32)})

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return np.dtype(np.float32)

    def count_rows(self, slot: int) -> int:
        return examples(slot)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, float]]:
        if op == "evaluate":
            return {}, {"accuracy": 0.5, "loss": 1.0, "examples": 100.0}
        if op == "evaluate_local":
            return {}, {"accuracy": 0.5, "loss": _size(inputs["weights"]), "examples": float(examples(int(numbers["slot"])))}
        if op != "train":
            return run_plain(self, method_of(self.job).op(op), task, inputs, numbers)
        slot, old = int(numbers["slot"]), inputs["weights"]["w"]
        goal = np.random.default_rng([slot, int(numbers["round"])]).standard_normal(VALUES, np.float32)
        return {"weights": Arrays({"w": old + (goal - old) / 16})}, {"examples": float(examples(slot)), "loss": 1.0}

    @staticmethod
    def encode(value: Any) -> bytearray:
        return bytearray(Arrays.encode(value))

    def decode(self, content: bytes | bytearray | memoryview) -> Any:
        return Arrays.decode(content)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Compare a finished job with the replay of its history. status: as fogctl prints it."""
        assert self.job.rounds is not None
        orders = [record["order"] for record in status["history"]]
        violations = list(miscounted(self.job.rounds, orders))
        violations = violations or list(self._unlike(orders, weights))
        if self.job.evaluation.where == "federated" and not violations:
            violations = list(self._misevaluated(status["history"], weights))
        return Verdict(violations, all(len(order) == self.job.rounds.buffer for order in orders))

    def _misevaluated(self, history: Sequence[Mapping[str, Any]], weights: bytes) -> Iterator[str]:
        """Violations of: the result is evaluated, and each evaluation is one of its round's model. With compression only the result is known."""
        for number, record in enumerate(history, 1):
            last, loss = number == len(history), record.get("rated_loss")
            if last or (loss is not None and self.job.compression is None):
                model = self.decode(weights) if last else replay(self.job, self, [each["order"] for each in history[:number]])
                if loss is None or abs(loss - _size(model)) > 1e-12:
                    yield f"round {number}: the evaluation gives {loss}, and its model {_size(model)}"

    def _unlike(self, orders: Sequence[Sequence[Sequence[int]]], weights: bytes) -> Iterator[str]:
        if self.encode(replay(self.job, self, orders)) != weights:
            yield "the final weights are not those of the order that the history names"


class Account(NamedTuple):
    """A trainer's books behind one update. computed: the sum of all its changes; out: code -> turn, of the updates that are not in `rest`."""

    slot: int
    turn: int
    computed: Array
    rest: Array
    out: dict[bytes, int]


class CodedBufferBook(BufferBook):
    """For a job that compresses: what the server counted + the residual = what was computed, for each trainer."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._accounts: dict[bytes, Account] = {}  # by the bytes of the update, and of the residual behind it
        self._steps: dict[bytes, tuple[bytes, list[bytes]]] = {}  # weights -> (the weights before, the updates between)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, float]]:
        outputs, measured = super().run(op, task, inputs, numbers)
        if op == "advance":
            updates = [self._name(inputs[f"add{i}"]) for i in range(int(numbers["updates"]))]
            self._steps[self._name(outputs["weights"])] = (self._name(inputs["weights"]), updates)
        if op == "server_opt":
            self._steps[self._name(outputs["weights"])] = self._steps[self._name(inputs["mean"])]
        if op == "code_change":  # the server goes on from the reference if that is exact, or from a copy
            self._steps[self._name(outputs["reference"])] = self._steps[self._name(inputs["weights"])]
        if op == "code_update":
            before = self._accounts[self._name(inputs["rest"])] if "rest" in inputs else Account(0, 0, np.zeros(VALUES), np.zeros(VALUES), {})
            moved = {self._name(back) for name, back in inputs.items() if name.startswith("back")}
            code, turn = self._name(outputs["coded"]), int(numbers["round"])
            out = {each: self._accounts[each].turn for each in before.out.keys() ^ moved} | {code: turn}
            computed = before.computed + inputs["weights"]["w"] - inputs["reference"]["w"]
            account = Account(int(task.rpartition("-")[2]), turn, computed, outputs["rest"][REST], out)
            outputs["rest"]["serial"] = np.array([len(self._accounts)])  # residuals of a codec without losses are alike
            self._accounts[code] = self._accounts[self._name(outputs["rest"])] = account
        return outputs, measured

    def _name(self, value: Arrays) -> bytes:
        return bytes(self.encode(value))

    def _unlike(self, orders: Sequence[Sequence[Sequence[int]]], weights: bytes) -> Iterator[str]:
        counted: dict[int, list[bytes]] = {}  # slot -> its updates, the newest first
        for number, order in reversed(list(enumerate(orders, 1))):
            weights, updates = self._steps.get(weights, (b"", []))
            if [self._accounts[code][:2] for code in updates] != sorted((slot, turn) for slot, turn, _ in order):
                yield f"round {number}: the model has other updates than the history names"
                return
            for code in updates:
                counted.setdefault(self._accounts[code].slot, []).append(code)
        form = VectorForm(self.first_arrays(), ())
        for slot, codes in counted.items():
            last = self._accounts[codes[0]]
            undecided = [code for code, turn in last.out.items() if turn >= last.turn and code != codes[0]]  # made for a server that fell back
            sent = sum(decoded(form, self.decode(code))[0].astype(np.float64) for code in [*codes, *undecided])
            if (error := np.linalg.norm(sent + last.rest - last.computed) / np.linalg.norm(last.computed)) > TOLERANCE:
                yield f"slot {slot}: counted updates and residual differ from what was computed, by {error:.2g} of it"


def miscounted(settings: Asynchrony, orders: Sequence[Sequence[Sequence[int]]]) -> Iterator[str]:
    """Violations of: a slot's turns count in order and once, each from a model that holds the one before; a turn is left out only if it can have
    been too stale; no update is. orders: of round 1, 2 …"""
    last: dict[int, tuple[int, int]] = {}  # slot -> (turn, round in which it counted)
    most = len(orders) if settings.max_staleness is None else settings.max_staleness
    for number, order in enumerate(orders, 1):
        if not 0 < len(order) <= settings.buffer:
            yield f"round {number} has {len(order)} updates"
        for slot, turn, base in order:
            before, counted_in = last.get(slot, (0, 0))
            if turn <= before or base < counted_in:
                yield f"round {number}: turn {turn} of slot {slot} from version {base} counts after turn {before} in round {counted_in}"
            elif base - counted_in < (turn - before - 1) * (most + 1):
                yield f"round {number}: slot {slot} has lost an update between its turns {before} and {turn}"
            if not 0 <= number - 1 - base <= most:
                yield f"round {number}: the update of slot {slot} is of version {base}"
            last[slot] = (turn, number)
