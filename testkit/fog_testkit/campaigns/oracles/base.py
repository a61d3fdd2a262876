"""The basic test oracles, which check a simulated training job that ran under injected faults.

Each oracle replaces the backend that runs the job's ops (named tensor computations, such as `train` and `mean`) with
cheap stand-ins, and records which updates went into each mean. Afterwards, `verify` compares that record with the
history of rounds that the job reports. Its argument `status` is the job's status as the command line prints it. A slot
is one node's numbered part of the training data, and `roster_size` is the number of slots.

- `StarOracle` is for FedAvg, and identifies each set of weights by a number. It traces the final weights back to their
  updates, round by round.
- `TreeOracle` is for methods that average in a tree of clusters. Its weights are [one parameter, share of slot 0, share
  of slot 1, …], where a share is the fraction that the slot has contributed to the model.
- `RingOracle` checks those shares for gossip, where every peer has its own model.
- `MultiSourceOracle` is for vertical learning, where each source (a slot) has some of the features. It compares the job
  with the same training in a single process.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable, Mapping
from itertools import combinations
from typing import Any, NamedTuple

from blake3 import blake3

from fog_common.runtime.machine import Metrics
from fog_learning.job.sections import JobFile
from fog_testkit.campaigns.oracles.gossip_result import GossipResultOracle, fingerprint_metrics
from fog_testkit.standins import shares_ops, vertical
from fog_testkit.standins.integers import StandinBackend, Value, examples
from fog_testkit.standins.shares import SharesBackend


class TracedUpdate(NamedTuple):
    """An update. `base` is the number that identifies the weights from which it was trained."""

    slot: int
    round: int
    base: int


class TracedMean(NamedTuple):
    """A mean, identified by the number `weights`, and the updates in it."""

    weights: int
    members: tuple[TracedUpdate, ...]


class Verdict(NamedTuple):
    """Result of a comparison between the means and the history."""

    violations: list[str]
    all_counted: bool
    """Whether every round counted every slot's update."""
    counted: frozenset[tuple[int, int]] = frozenset()
    """(slot, round) of every update that is in the final weights."""
    trained: frozenset[tuple[int, int]] = frozenset()
    """(slot, round) of every update that was made from the weights with which the round finally began."""


class StarOracle(StandinBackend):
    """The stand-in ops, with a record of the updates in each sum and mean."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._accepts_late = job.stragglers.late == "accept"
        self._updates_by_content: dict[bytes, TracedUpdate] = {}
        self._sums: dict[int, tuple[Any, tuple[TracedUpdate, ...]]] = {}
        """Maps the `id()` of a running sum to (the sum, its updates). Holding the sum prevents reuse of its id."""
        self._means: dict[int, list[TracedMean]] = {}
        """The means of each round. There can be several, because a server that rolled back closes a round again."""
        self.trainings: set[tuple[int, int]] = set()
        """(slot, round) of every training that ran."""
        self.updates_in_result: set[TracedUpdate] = set()
        """The updates in the final weights, after `verify`."""
        self.violations: list[str] = []

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Any], Metrics]:
        summed_updates = self._sums.pop(id(inputs.get("sum")), (None, ()))[1]
        outputs, metrics = super().run(op, task, inputs, params)
        match op:
            case "train":
                slot = int(params.get("slot", self.slots.get(task, -1)))
                update = TracedUpdate(slot, int(params["round"]), inputs["weights"].values[0])
                self._updates_by_content[bytes(self.encode(outputs["weights"]))] = update
                self.trainings.add((slot, update.round))
            case "accumulate":
                added = self._updates_by_content[bytes(self.encode(inputs["add"]))]
                self._sums[id(outputs["sum"])] = (outputs["sum"], self._add_to_sum(summed_updates, added))
            case "mean":
                round_number = max(summed.round for summed in summed_updates)
                mean = TracedMean(outputs["weights"].values[0], summed_updates)
                self._means.setdefault(round_number, []).append(mean)
        return outputs, metrics

    def _add_to_sum(self, summed_updates: tuple[TracedUpdate, ...], update: TracedUpdate) -> tuple[TracedUpdate, ...]:
        if any((other.slot, other.round) == (update.slot, update.round) for other in summed_updates):
            self.violations.append(f"slot {update.slot} of round {update.round} is twice in one mean")
        if not self._accepts_late and any(other.round != update.round for other in summed_updates):
            self.violations.append(f"an update of round {update.round} is in a mean with updates of another round")
        return (*summed_updates, update)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Trace a finished job's weights back through its means, and compare those with its history.

        `examples(slot)` is the slot's made-up number of training examples.
        """
        violations = list(self.violations)
        counted = set()
        weights_id = self.decode(weights).values[0]
        base_by_round: dict[int, int] = {}
        for record in reversed(status["history"]):
            round_means = self._means.get(record["round"], ())
            mean = next((candidate for candidate in round_means if candidate.weights == weights_id), None)
            if mean is None:
                violations.append(
                    f"round {record['round']}: no mean of this run gives the weights that the next round began with"
                )
                return Verdict(violations, False)
            on_time_updates = [update for update in mean.members if update.round == record["round"]]
            if (
                len(on_time_updates) != record["updates"]
                or sum(examples(update.slot) for update in on_time_updates) != record["examples"]
            ):
                counted_slots = sorted(update.slot for update in on_time_updates)
                violations.append(
                    f"round {record['round']}: the history says {record['updates']} updates of {record['examples']} "
                    f"examples; slots {counted_slots} are in it"
                )
            for update in mean.members:
                if (update.slot, update.round) in counted:
                    violations.append(f"slot {update.slot} of round {update.round} is counted in two rounds")
                counted.add((update.slot, update.round))
            self.updates_in_result.update(mean.members)
            weights_id = base_by_round[record["round"]] = on_time_updates[0].base if on_time_updates else -1
            if any(update.base != weights_id for update in on_time_updates):
                violations.append(
                    f"round {record['round']}: updates of the same round were made from different weights"
                )
        all_counted = all((slot, record["round"]) in counted for slot in slots for record in status["history"])
        trained = {
            (update.slot, update.round)
            for update in self._updates_by_content.values()
            if base_by_round.get(update.round) == update.base
        }
        return Verdict(violations, all_counted, frozenset(counted), frozenset(trained))


class SharesOracle(SharesBackend):
    """The base of the oracles whose weights carry shares. It holds their violations and the trainings that ran."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self.violations: list[str] = []
        self.trainings: set[tuple[int, int]] = set()
        """(slot, round) of every training that ran."""


class TreeOracle(SharesOracle):
    """Checks that each training starts from a mean in which each slot appears once, with its proper weight."""

    TOLERANCE = 1e-6
    """The largest accepted error of a share, since averaging between peers is approximate (docs/methods/fog.md)."""

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Any], Metrics]:
        if op == "train":
            self.trainings.add((int(params["slot"]), int(params.get("round", 0))))
        if op == "train" and any(inputs["weights"][1:]):  # the initial weights have no shares yet
            self._check_shares(f"what {task} trains from in round {params.get('round', '?')}", inputs["weights"])
        return super().run(op, task, dict(inputs), dict(params))

    def _check_shares(self, description: str, weights: list[float]) -> list[int]:
        """Return the slots in the weights. Record a violation unless their shares are those of a proper mean."""
        included_slots = [slot for slot, share in enumerate(weights[1:]) if share > self.TOLERANCE]
        if any(
            abs(share - expected) > self.TOLERANCE
            for share, expected in zip(weights[1:], shares_ops.expected_shares(included_slots), strict=True)
        ):
            self.violations.append(
                f"{description}: "
                f"shares {[round(share, 4) for share in weights[1:]]} are no mean of slots {included_slots}"
            )
        return included_slots

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Compare the final weights of a finished job with its history."""
        final = self.decode(weights)
        slot_count = len(list(slots))
        included_slots = self._check_shares("the final weights", final)
        last = status["history"][-1]
        violations = list(self.violations)
        if len(included_slots) != last["slots"]:
            violations.append(
                f"round {last['round']}: the history says {last['slots']} slots; {included_slots} are in it"
            )
        all_counted = all(record["slots"] == slot_count for record in status["history"])
        if all_counted:
            fedavg_parameter = shares_ops.expected_fedavg_parameter(len(status["history"]), slot_count)
            if abs(final[0] - fedavg_parameter) > self.TOLERANCE:
                violations.append(
                    "every slot was counted in every round, and the weights are not those of federated averaging"
                )
        if self.job.evaluation.where == "federated":
            violations += self._evaluation_violations(status["history"], final[0], all_counted, slot_count)
        return Verdict(violations, all_counted)

    def _evaluation_violations(
        self, history: list[Mapping[str, Any]], result: float, all_counted: bool, slots: int
    ) -> list[str]:
        """Check that each evaluation counts its slots once and, where that is known, used its round's weights.

        The stand-in evaluation's accuracy identifies the slots, and its loss (`rated_loss`) is the model's parameter.
        `result` is that parameter in the final weights, and `slots` is the number of slots.
        """
        violations = []
        possible_accuracies = [
            shares_ops.expected_accuracy(subset)
            for count in range(slots)
            for subset in combinations(range(slots), count + 1)
        ]
        for record in history:
            round_number = record["round"]
            if round_number == len(history):
                expected_loss: Any = result
            elif all_counted:
                expected_loss = shares_ops.expected_fedavg_parameter(round_number, slots)
            else:  # the round's model is unknown, so any loss passes
                expected_loss = record.get("rated_loss")
            accuracy = record.get("accuracy")
            if accuracy is None or all(abs(accuracy - possible) > 1e-12 for possible in possible_accuracies):
                violations.append(f"round {round_number}: its accuracy is not that of any set of slots")
            elif abs(record["rated_loss"] - expected_loss) > self.TOLERANCE:
                violations.append(f"round {round_number} has the evaluation of other weights")
        return violations


class RingOracle(SharesOracle):
    """Checks, for peers that each have their own model, that averaging neither adds nor loses anything.

    The first model holds an equal share of every slot. From then on the shares must add up to 1, whichever models are
    averaged with whichever weights.
    """

    TOLERANCE = 1e-6

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._last_models = GossipResultOracle()
        """Records the peers' newest models, to compare the job's result with them."""

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Any], Metrics]:
        if op == "evaluate":
            return {}, fingerprint_metrics(inputs["weights"])  # made-up metrics that tell models apart
        if op == "train":
            self._check_shares(f"what {task} trains from in round {params['round']}", inputs["weights"])
        outputs, metrics = super().run(op, task, dict(inputs), dict(params))
        if op == "init":
            equal_shares = [1.0 / shares_ops.SLOTS] * shares_ops.SLOTS
            outputs["weights"] = [0.0, *equal_shares]
        self._last_models.record_op(op, task, (outputs, metrics))
        return outputs, metrics

    def _check_shares(self, description: str, weights: list[float]) -> None:
        if abs(sum(weights[1:]) - 1.0) > self.TOLERANCE:
            self.violations.append(
                f"{description}: shares {[round(share, 4) for share in weights[1:]]} do not add up to 1"
            )

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Check the final weights of a finished job."""
        self._check_shares("the final weights", self.decode(weights))
        slot_count = len(list(slots))
        violations = [*self.violations, *self._last_models.violations(status, self.decode(weights))]
        return Verdict(violations, all(record["updates"] == slot_count for record in status["history"]))


class MultiSourceOracle(StandinBackend):
    """Checks that a model over several sources ends as it would in one process with the history's sources."""

    violations: tuple[str, ...] = ()

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Compare a finished job with one process."""
        all_counted = all(not record["absent"] for record in status["history"])
        violations = compare_with_one_process(
            status["history"],
            blake3(weights).hexdigest(),
            self.job.method,
            list(slots),
            self.job.evaluation.where == "federated",
        )
        return Verdict(violations, all_counted)


def compare_with_one_process(
    history: Iterable[Mapping[str, Any]],
    digest: str,
    method: Mapping[str, Any],
    slots: Collection[int],
    may_lack_accuracy: bool = False,
) -> list[str]:
    """Compare a job with a single process that uses the same sources in the same rounds.

    Args:
        history: The job's rounds. Each lists the sources that took no part as `absent`.
        digest: The digest of the job's final weights.
        method: The job's `method` section.
        slots: All slots of the job.
        may_lack_accuracy: Whether a round may be without an accuracy.

    Returns:
        The violations, if a round's loss or accuracy differs or the final weights do.
    """
    records = list(history)
    weights, metrics = vertical.train_reference(
        [set(slots) - set(record["absent"]) for record in records], method, len(slots)
    )
    wrong_rounds = [
        record["round"]
        for record, (loss, accuracy) in zip(records, metrics, strict=True)
        if record["loss"] != loss
        or (record["accuracy"] != accuracy and not (record["accuracy"] is None and may_lack_accuracy))
    ]
    violations = []
    if wrong_rounds:
        violations.append(
            f"rounds {wrong_rounds[0]} to {wrong_rounds[-1]} have a loss or accuracy that one process with the "
            "sources of the history has not"
        )
    if digest != blake3(StandinBackend.encode(Value(array("q", weights)))).hexdigest():
        violations.append("the final weights are not those of one process with the sources of the history")
    return violations
