"""The books of shared rows: which owners' rows each trainer had when it trained."""

from __future__ import annotations

from array import array
from collections.abc import Mapping
from typing import Any

from fog_common.errors import OpError
from fog_common.wire.control.slots import Slots
from fog_common.wire.data.consent import RowPolicies, Sharer, row_refusal
from fog_lab.campaigns.oracles.base import StarBook
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.sharing.messages import sets_of
from fog_learning.protocols.offload.sharing.sharer import KEEPER
from fog_sim.standins.integers import Value


class SharedBook(StarBook):
    """A sample of a slot's rows is the slot's number."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self.used: dict[tuple[int, int], set[int]] = {}
        """(slot, round) -> owners of the others' rows on which it trained."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Value], dict[str, float]]:
        match op:
            case "sample_rows":
                return {"rows": Value(array("q", [int(numbers["slot"])])), "labels": Value(array("q"))}, {}
            case "check_samples":
                if Slots.of(*inputs["rows"].numbers).bits().hex() != numbers["owners"]:
                    raise OpError("rows of other slots came than the message says")
                return {}, {}
            case "share_rows":
                given = [int(name.removeprefix("slot")) for name in inputs if name.startswith("slot")]
                sets = sets_of(Slots.from_bits(bytes.fromhex(numbers["to"])), given, inputs["may_move"])
                return {name: Value(array("q", owners)) for name, (owners, _) in sets.items()}, {}
            case "train":
                slot = int(numbers["slot"])
                self.used[slot, int(numbers["round"])] = set(inputs["shared"].numbers if "shared" in inputs else ()) - {slot}
        return super().run(op, task, inputs, numbers)

    def unshared(self, status: Mapping[str, Any], rows: Mapping[str, RowPolicies]) -> list[str]:
        """Trainers that had other rows in the last round than those of all owners that consent. status: as fogctl prints it; rows: policies by node."""
        slots = {task["node"]: task["slot"] for task in status["tasks"] if task["slot"] >= 0}
        keeper = next(task["node"] for task in status["tasks"] if task["task"] == KEEPER)

        def may_move(owner: str, receiver: str) -> bool:
            return not row_refusal(True, *(Sharer(node, "", rows.get(node, RowPolicies()).with_right(True)) for node in (owner, receiver)))

        found = []
        for node, slot in slots.items():
            reached = may_move(keeper, node)  # if not, it may still have rows from an earlier keeper
            due = {slots[owner] for owner in slots if owner != node and may_move(owner, node) and (may_move(owner, keeper) or not reached)}
            used = self.used.get((slot, status["history"][-1]["round"]))
            if used is not None and not (used == due if reached else used <= due):
                found.append(f"{node} trained on rows of the slots {sorted(used)}, its due are {sorted(due)}")
        return found
