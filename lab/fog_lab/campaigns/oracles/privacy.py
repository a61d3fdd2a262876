"""The test oracle of private jobs. It records all that any head could have seen, and every training that has read rows.

- No mask hides two inputs, no two sums of one round can be opened, and no node gives both shares of another.
- A node's answer is on its disk before it leaves, and a masked sum has a replica before shares are given for it.
- No sum that can be opened has a metric of fewer than 3 nodes.
- Each sum that is opened is the mean of the updates of the nodes that it names.
- Each ledger has an entry for every training and evaluation of its node, and stays within the job's ε. No noise is used twice.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fog_common.privacy.ledger import spent
from fog_common.runtime.checkpoints.record import Record
from fog_lab.campaigns.oracles.base import Verdict
from fog_lab.campaigns.oracles.vectors import TOLERANCE, VectorBook
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.job.sections import JobFile
from fog_learning.protocols.secure.messages import Attempt, Declined, KeyOffer, MaskRequest, RevealedShares, ShareRequest, threshold
from fog_learning.protocols.secure.ops.encoding import metric_names
from fog_learning.protocols.secure.ops.member import LOST, load, saved_update
from fog_sim.standins.shares_ops import examples
from fog_sim.world import Simulation


class PrivacyBook(VectorBook):
    """No two of its trainings give the same update, as on a GPU."""

    world: Simulation | None = None

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._dice = np.random.default_rng(0)
        self._keys: dict[tuple[int, Attempt], bytes] = {}
        self._thresholds: dict[tuple[int, Attempt], int] = {}
        self._masked: dict[bytes, tuple[bytes, Array]] = {}
        """A member's mask key -> (the bytes that it sent, the change in them)."""
        self._metrics: dict[bytes, set[str]] = {}
        """A member's mask key -> the metrics to which its masked update adds a value."""
        self._given: dict[tuple[int, bytes], bytes] = {}
        """(holder, the owner's mask key) -> share"""
        self._helpers: dict[tuple[Attempt, tuple[int, ...]], set[int]] = defaultdict(set)
        self._opened: dict[tuple[int, int], tuple[Attempt, tuple[int, ...]]] = {}
        """(round, slot) -> the sum with its update for which enough shares were given."""
        self._checkpoints: dict[str, list[tuple[str, bytes]]] = defaultdict(list)
        self._noise: set[str] = set()
        self._read: Counter[tuple[int, int]] = Counter()
        """(slot, round) -> trainings that have read rows."""
        self._evaluated: dict[int, set[bytes]] = defaultdict(set)
        """slot -> the models that were evaluated on its rows."""
        self._models: dict[int, bytes] = {}

    def poisson_schedule(self, slot: int) -> tuple[float, int]:
        return 0.1, 5

    def data_sets(self, slot: int) -> list[str]:
        return [self.job.data.name]

    def trained(self, weights: Arrays, slot: int, number: int) -> Arrays:
        return super().trained(weights, slot, int(self._dice.integers(2**31)))

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if op == "evaluate_local" and self.job.privacy.dp:
            self._evaluated[int(numbers["slot"])].add(bytes(self.encode(inputs["weights"])))
            return {}, {"examples": 10.0, "correct": 5.0}
        if op == "evaluate_local":
            return {}, {"examples": 10.0, "accuracy": 0.5, "loss": 1.0}
        if op == "train":
            self._training(int(numbers["slot"]), int(numbers["round"]), inputs)
        outputs, measured = super().run(op, task, inputs, numbers)
        if op == "answer_head":
            self._answer(int(numbers["slot"]), str(numbers["head"]), inputs, outputs)
        elif op == "unmask" and "weights" in outputs:
            attempt, _, groups = inputs["argument"]
            slots = [slot for group in groups for slot in group.counted]
            mean = np.average([self._masked[self._keys[slot, attempt]][1] for slot in slots], axis=0, weights=[*map(examples, slots)])
            self._require(np.abs(_change(outputs, inputs) - mean).max() < TOLERANCE, f"the sum of round {attempt[0]} is not that of slots {slots}")
        return outputs, measured

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        assert self.world is not None
        history, dp, slots = status["history"], self.job.privacy.dp, list(slots)
        for record in history if self.job.privacy.secure else ():
            opened = sum(examples(slot) for slot in slots if (record["round"], slot) in self._opened)
            self._require(record["examples"] <= opened, f"round {record['round']} counts examples that were in no secure sum")
        for task in status["tasks"]:
            if dp and task["slot"] >= 0:
                entries = self.world.nodes[task["node"]].disk.ledgers.read(self.job.data.name) or []
                read = Counter({number: count for (slot, number), count in self._read.items() if slot == task["slot"]})
                self._require(read <= Counter(each.round for each in entries), f"the ledger of {task['node']} lacks trainings")
                evaluations = sum(each.purpose != "training" for each in entries)
                self._require(len(self._evaluated[task["slot"]]) <= evaluations, f"the ledger of {task['node']} lacks evaluations")
                self._require(
                    spent(entries, dp.delta) <= status["privacy"]["epsilon_spent"] <= dp.epsilon, f"{task['node']} has spent more than is shown"
                )
        return Verdict(list(self.violations), all(record["examples"] == sum(map(examples, slots)) for record in history))

    def _require(self, holds: object, violation: str) -> None:
        if not holds and violation not in self.violations:
            self.violations.append(violation)

    def _training(self, slot: int, number: int, inputs: Mapping[str, Any]) -> None:
        mechanism = inputs.get("mechanism")
        self._read[slot, number] += mechanism is None or mechanism.rate > 0
        if self.job.privacy.per_row:
            self._require(mechanism and mechanism.key not in self._noise, f"slot {slot} trains round {number} without new noise")
            self._noise.add(mechanism.key if mechanism else "")
        elif self.job.privacy.per_node:
            model = self.encode(inputs["weights"])
            self._require(self._models.setdefault(number, model) == model, f"round {number - 1} was published twice")

    def _answer(self, slot: int, head: str, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        request, answer, saved = inputs["argument"][0], outputs.get("result"), load(inputs["log"])
        attempt, who = request.attempt, f"slot {slot} in round {request.attempt[0]}"
        if isinstance(answer, KeyOffer):
            self._keys[slot, attempt] = answer.keys.mask_key
            self._require(saved.offer == answer, f"{who} sends keys that it has not saved")
        elif isinstance(request, ShareRequest):
            self._thresholds[slot, attempt] = threshold(len(request.group))
        elif isinstance(request, MaskRequest) and answer is None:
            sent = self.encode(outputs["masked"])
            self._require(saved.held and saved_update(inputs["log"]) == sent, f"{who} sends masked bytes that it has not saved")
            self._require(self._masked.setdefault(self._keys[slot, attempt], (sent, _change(inputs, inputs)))[0] == sent, f"{who} uses a mask twice")
            if self._keys[slot, attempt] not in self._metrics:
                self._metrics[self._keys[slot, attempt]] = set(metric_names(inputs["argument"][1])) & set(request.scale.metrics)
        elif isinstance(answer, RevealedShares):
            self._require(saved.revealed == answer, f"{who} gives shares without saving its answer")
            for owner, share in answer.shares.items():
                self._require(self._given.setdefault((slot, self._keys[owner, attempt]), share) == share, f"{who} gives both shares of slot {owner}")
            helpers = self._helpers[total := (attempt, request.counted)]
            self._require(
                helpers or self._is_replicated(head, self._keys[slot, attempt]), f"round {attempt[0]}: shares are given before the sum has a replica"
            )
            helpers.add(slot)
            for owner in request.counted if len(helpers) >= self._thresholds[slot, attempt] else ():
                self._require(self._opened.setdefault((attempt[0], owner), total) == total, f"two sums of round {attempt[0]} can be opened")
            contributors = Counter(name for owner in request.counted for name in self._metrics[self._keys[owner, attempt]])
            for name, count in contributors.items():
                self._require(count >= SMALLEST_GROUP, f"round {attempt[0]}: a sum with {name} of {count} node(s) can be opened")

    def _is_replicated(self, head: str, key: bytes) -> bool:
        """Whether two disks have held a checkpoint of the head with this key."""
        return self.world is None or len({node for node, state in self._checkpoints[head] if key in state}) > 1

    def watch(self, world: Simulation) -> None:
        """Note every checkpoint that reaches a disk."""
        self.world, before = world, world.on_saved

        def on_saved(node: str, record: Record, replica: bool) -> None:
            self._checkpoints[record.task].append((node, record.machine))
            if before is not None:
                before(node, record, replica)

        world.on_saved = on_saved


class FewEvaluate(PrivacyBook):
    """Only three slots hold rows out. In every third round one of them drops out in place of its masked update, which faults rarely achieve."""

    _dropped_in = 0

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if op == "evaluate_local" and int(numbers["slot"]) >= SMALLEST_GROUP:
            return {}, {}
        if op == "answer_head" and numbers["slot"] == 0 and isinstance(request := inputs["argument"][0], MaskRequest):
            number = request.attempt[0]
            if number % 3 == 0 and number > self._dropped_in:
                self._dropped_in = number
                return {"result": Declined(request.attempt, "lost", LOST)}, {}
        return super().run(op, task, inputs, numbers)


def _change(new: Mapping[str, Any], old: Mapping[str, Any]) -> Array:
    like = old.get("like", {})
    return np.concatenate([np.empty(0), *((new["weights"][name].astype(float) - like[name]).ravel() for name in sorted(like))])
