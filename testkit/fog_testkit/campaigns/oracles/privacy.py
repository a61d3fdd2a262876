"""The test oracle that checks secure aggregation and differential privacy after a simulation with injected faults.

In secure aggregation (Bonawitz et al. 2017), members send masked updates to a head, the server that sums them. They
then reveal Shamir shares that remove the masks: for each other member, of its seed or of its mask key. A member is
identified by its slot, the number of its part of the data. An `Attempt` identifies one try at a sum, and begins with
the round.

The oracle runs the job's ops (named tensor computations). It records everything that a head could have seen, and every
training that has read rows (examples). It checks that:

- no mask is used for two inputs, no two sums of one round can be unmasked, and no node reveals both of its secret
  shares for another node;
- a node's answer is on its disk before it is sent, and a masked sum is on two nodes' disks before shares are revealed
  for it;
- no sum that can be unmasked contains a metric from fewer than 3 nodes;
- each unmasked sum is the mean of the updates of the nodes that it names;
- each node's privacy ledger records all its trainings and evaluations and stays within the job's ε, and no noise is
  reused.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fog_common.privacy.ledger import epsilon_spent
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.job.sections import JobFile
from fog_learning.protocols.secure.messages import (
    Attempt,
    Declined,
    KeyOffer,
    MaskRequest,
    RevealedShares,
    ShareRequest,
    share_threshold,
)
from fog_learning.protocols.secure.ops.encoding import metric_names
from fog_learning.protocols.secure.ops.member import LOST_REASON, load_masked_update, load_state
from fog_sim.world import Simulation
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.campaigns.oracles.vectors import TOLERANCE, VectorOracle
from fog_testkit.standins.shares_ops import examples


class PrivacyOracle(VectorOracle):
    """Runs the ops and makes these checks.

    Its training is not deterministic, as on a GPU, so no two updates are equal.
    """

    world: Simulation | None = None

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._rng = np.random.default_rng(0)
        self._mask_keys: dict[tuple[int, Attempt], bytes] = {}
        self._thresholds: dict[tuple[int, Attempt], int] = {}
        self._masked_updates: dict[bytes, tuple[bytes, Array]] = {}
        """A member's mask key -> (the bytes that it sent, the change in them)."""
        self._metrics: dict[bytes, set[str]] = {}
        """A member's mask key -> the metrics to which its masked update adds a value."""
        self._revealed_shares: dict[tuple[int, bytes], bytes] = {}
        """The share that was revealed for each (holder, owner's mask key)."""
        self._revealing_slots: dict[tuple[Attempt, tuple[int, ...]], set[int]] = defaultdict(set)
        """The members that have revealed shares for each sum, which is identified by (attempt, slots in it)."""
        self._unmasked_sums: dict[tuple[int, int], tuple[Attempt, tuple[int, ...]]] = {}
        """For each (round, slot), the sum with that update for which enough shares were revealed."""
        self._checkpoints: dict[str, list[tuple[str, bytes]]] = defaultdict(list)
        """For each task, the (node, encoded state) of every checkpoint that reached a disk."""
        self._used_noise_keys: set[str] = set()
        self._training_counts: Counter[tuple[int, int]] = Counter()
        """(slot, round) -> trainings that have read rows."""
        self._evaluated_models: dict[int, set[bytes]] = defaultdict(set)
        """slot -> the models that were evaluated on its rows."""
        self._models: dict[int, bytes] = {}
        """The model from which each round's trainings began."""

    def poisson_schedule(self, slot: int) -> tuple[float, int]:
        """Return DP-SGD's sampling rate and its number of steps in a round."""
        return 0.1, 5

    def data_sets(self, slot: int) -> list[str]:
        return [self.job.data.name]

    def train_step(self, weights: Arrays, slot: int, round_number: int) -> Arrays:
        """The base class seeds its noise with the round number, so a random one makes each training differ."""
        return super().train_step(weights, slot, int(self._rng.integers(2**31)))

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "evaluate_local" and self.job.privacy.dp:
            self._evaluated_models[int(params["slot"])].add(bytes(self.encode(inputs["weights"])))
            return {}, {"examples": 10.0, "correct": 5.0}
        if op == "evaluate_local":
            return {}, {"examples": 10.0, "accuracy": 0.5, "loss": 1.0}
        if op == "train":
            self._check_training(int(params["slot"]), int(params["round"]), inputs)
        outputs, metrics = super().run(op, task, inputs, params)
        if op == "answer_head":
            self._check_answer(int(params["slot"]), str(params["head"]), inputs, outputs)
        elif op == "unmask" and "weights" in outputs:
            # A group holds members that have masked with each other, and `counted_slots` are those in the sum.
            # `examples(slot)` is the number of examples that the simulation gives a slot.
            attempt, _, groups = inputs["argument"]
            slots = [slot for group in groups for slot in group.counted_slots]
            mean = np.average(
                [self._masked_updates[self._mask_keys[slot, attempt]][1] for slot in slots],
                axis=0,
                weights=[*map(examples, slots)],
            )
            self._require(
                np.abs(_weight_change(outputs, inputs) - mean).max() < TOLERANCE,
                f"the sum of round {attempt[0]} is not that of slots {slots}",
            )
        return outputs, metrics

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        assert self.world is not None
        history = status["history"]
        dp = self.job.privacy.dp
        slots = list(slots)
        if self.job.privacy.secure:
            for record in history:
                unmasked_slots = [slot for slot in slots if (record["round"], slot) in self._unmasked_sums]
                self._require(
                    record["examples"] <= sum(map(examples, unmasked_slots)),
                    f"round {record['round']} counts examples that were in no secure sum",
                )
        for task in status["tasks"]:
            if dp and task["slot"] >= 0:
                entries = self.world.nodes[task["node"]].disk.ledgers.read(self.job.data.name) or []
                training_counts = Counter(
                    {
                        round_number: count
                        for (slot, round_number), count in self._training_counts.items()
                        if slot == task["slot"]
                    }
                )
                self._require(
                    training_counts <= Counter(entry.round for entry in entries),
                    f"the ledger of {task['node']} lacks trainings",
                )
                evaluations = sum(entry.purpose != "training" for entry in entries)
                self._require(
                    len(self._evaluated_models[task["slot"]]) <= evaluations,
                    f"the ledger of {task['node']} lacks evaluations",
                )
                self._require(
                    epsilon_spent(entries, dp.delta) <= status["privacy"]["epsilon_spent"] <= dp.epsilon,
                    f"{task['node']} has spent more than is shown",
                )
        return Verdict(
            list(self.violations), all(record["examples"] == sum(map(examples, slots)) for record in history)
        )

    def _require(self, holds: object, violation: str) -> None:
        if not holds and violation not in self.violations:
            self.violations.append(violation)

    def _check_training(self, slot: int, round_number: int, inputs: Mapping[str, Any]) -> None:
        """Count a training, and check that it has fresh noise (per-row DP) or its round's only model (per-node DP).

        The input `mechanism` holds DP-SGD's sampling rate and the key from which its noise is drawn.
        """
        mechanism = inputs.get("mechanism")
        reads_rows = mechanism is None or mechanism.rate > 0
        self._training_counts[slot, round_number] += 1 if reads_rows else 0
        if self.job.privacy.per_row_dp:
            self._require(
                mechanism and mechanism.key not in self._used_noise_keys,
                f"slot {slot} trains round {round_number} without new noise",
            )
            self._used_noise_keys.add(mechanism.key if mechanism else "")
        elif self.job.privacy.per_node_dp:
            model = self.encode(inputs["weights"])
            self._require(
                # A second model for this round would be a second noisy result of the previous one.
                self._models.setdefault(round_number, model) == model,
                f"round {round_number - 1} was published twice",
            )

    def _check_answer(self, slot: int, head: str, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        """Check a member's answer to one of the head's requests.

        The input `argument` is (request, the member's update), and `log` is the member's secret state on its disk. A
        masked update is the output `masked`, and any other answer is the output `result`.
        """
        request, update = inputs["argument"]
        answer = outputs.get("result")
        saved = load_state(inputs["log"])
        attempt = request.attempt
        round_number = attempt[0]
        subject = f"slot {slot} in round {round_number}"
        if isinstance(answer, KeyOffer):
            self._mask_keys[slot, attempt] = answer.keys.mask_key
            self._require(saved.offer == answer, f"{subject} sends keys that it has not saved")
        elif isinstance(request, ShareRequest):
            self._thresholds[slot, attempt] = share_threshold(len(request.group))
        elif isinstance(request, MaskRequest) and answer is None:
            sent = self.encode(outputs["masked"])
            self._require(
                # `held_shares` are the shares of the members' secrets, which are saved along with the masked update.
                saved.held_shares and load_masked_update(inputs["log"]) == sent,
                f"{subject} sends masked bytes that it has not saved",
            )
            mask_key = self._mask_keys[slot, attempt]
            # `inputs` has both the trained weights and the round's initial ones, so it is passed twice.
            first_sent, _ = self._masked_updates.setdefault(mask_key, (sent, _weight_change(inputs, inputs)))
            self._require(first_sent == sent, f"{subject} uses a mask twice")
            if mask_key not in self._metrics:
                # `scale.metrics` names the metrics that this sum includes.
                self._metrics[mask_key] = set(metric_names(update)) & set(request.scale.metrics)
        elif isinstance(answer, RevealedShares):
            self._require(saved.revealed_shares == answer, f"{subject} gives shares without saving its answer")
            for owner, share in answer.shares.items():
                self._require(
                    self._revealed_shares.setdefault((slot, self._mask_keys[owner, attempt]), share) == share,
                    f"{subject} gives both shares of slot {owner}",
                )
            sum_id = (attempt, request.counted_slots)
            revealing_slots = self._revealing_slots[sum_id]
            self._require(
                revealing_slots or self._is_replicated(head, self._mask_keys[slot, attempt]),
                f"round {round_number}: shares are given before the sum has a replica",
            )
            revealing_slots.add(slot)
            if len(revealing_slots) >= self._thresholds[slot, attempt]:
                for owner in request.counted_slots:
                    self._require(
                        self._unmasked_sums.setdefault((round_number, owner), sum_id) == sum_id,
                        f"two sums of round {round_number} can be opened",
                    )
            contributors = Counter(
                name for owner in request.counted_slots for name in self._metrics[self._mask_keys[owner, attempt]]
            )
            for name, count in contributors.items():
                self._require(
                    count >= MIN_GROUP_SIZE, f"round {round_number}: a sum with {name} of {count} node(s) can be opened"
                )

    def _is_replicated(self, head: str, key: bytes) -> bool:
        """Whether two disks have held a checkpoint of the head with this key."""
        return self.world is None or len({node for node, state in self._checkpoints[head] if key in state}) > 1

    def watch_checkpoints(self, world: Simulation) -> None:
        """Record every checkpoint that reaches a disk."""
        self.world = world
        previous_callback = world.on_checkpoint

        def on_saved(node: str, record: CheckpointRecord, replica: bool) -> None:
            self._checkpoints[record.task].append((node, record.machine))  # `machine` is the task's encoded state
            if previous_callback is not None:
                previous_callback(node, record, replica)

        world.on_checkpoint = on_saved


class FewEvaluatorsOracle(PrivacyOracle):
    """A variant in which only three slots have held-out rows.

    In every third round, one of them drops out instead of sending its masked update. Random faults rarely cause that.
    """

    _last_dropout_round = 0

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "evaluate_local" and int(params["slot"]) >= MIN_GROUP_SIZE:
            return {}, {}
        request = inputs["argument"][0] if op == "answer_head" and params["slot"] == 0 else None
        if isinstance(request, MaskRequest):
            round_number = request.attempt[0]
            if round_number % 3 == 0 and round_number > self._last_dropout_round:
                self._last_dropout_round = round_number
                return {"result": Declined(request.attempt, "lost", LOST_REASON)}, {}
        return super().run(op, task, inputs, params)


def _weight_change(new: Mapping[str, Any], old: Mapping[str, Any]) -> Array:
    """Return `new["weights"]` minus `old["like"]`, the round's initial weights, as one vector."""
    template = old.get("like", {})
    changes = [(new["weights"][name].astype(float) - template[name]).ravel() for name in sorted(template)]
    return np.concatenate([np.empty(0), *changes])
