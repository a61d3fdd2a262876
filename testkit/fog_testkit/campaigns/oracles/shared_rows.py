"""The test oracle that checks the sharing of training examples after a simulation with injected faults.

Each node owns a slot, a numbered part of the rows (examples). It sends a sample of them to a task called the keeper,
which passes them on to the other trainers as far as the nodes' policies allow. The oracle replaces the job's ops (named
tensor computations) with stand-ins on integers.
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping
from typing import Any

from fog_common.errors import OpError
from fog_common.wire.control.slots import Slots
from fog_common.wire.data.consent import RowPolicies, SharingNode, row_refusal
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.sharing.messages import plan_shared_sets
from fog_learning.protocols.offload.sharing.sharer import KEEPER_ROLE
from fog_testkit.campaigns.oracles.base import StarOracle
from fog_testkit.standins.integers import Value


class SharedRowsOracle(StarOracle):
    """Records whose rows each trainer used. A sample of a slot's rows is represented by the slot's number.

    A `Value` is an integer array that stands in for a tensor. The base class checks the averaging of the trainers'
    updates at the server, and `roster_size` is the number of slots.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self.used_owners: dict[tuple[int, int], set[int]] = {}
        """For each (slot, round), the other slots whose rows it trained on."""

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Value], dict[str, float]]:
        match op:
            case "sample_rows":
                return {"rows": Value(array("q", [int(params["slot"])])), "labels": Value(array("q"))}, {}
            case "check_samples":  # the params `owners` here and `to` below are sets of slots, as bit masks in hex
                if Slots.of(*inputs["rows"].values).bits().hex() != params["owners"]:
                    raise OpError("rows of other slots came than the message says")
                return {}, {}
            case "share_rows":
                owner_slots = [int(name.removeprefix("slot")) for name in inputs if name.startswith("slot")]
                # The input `may_move` says which owners let their rows go to which receivers.
                sets = plan_shared_sets(Slots.from_bits(bytes.fromhex(params["to"])), owner_slots, inputs["may_move"])
                return {name: Value(array("q", owners)) for name, (owners, _) in sets.items()}, {}
            case "train":
                slot = int(params["slot"])
                shared_owners = inputs["shared"].values if "shared" in inputs else ()
                self.used_owners[slot, int(params["round"])] = set(shared_owners) - {slot}
        return super().run(op, task, inputs, params)

    def sharing_violations(self, status: Mapping[str, Any], policies: Mapping[str, RowPolicies]) -> list[str]:
        """Check that in the last round each trainer had the rows of exactly the owners that consent.

        `policies` holds the sharing policy of each node that has one.
        """
        slots = {task["node"]: task["slot"] for task in status["tasks"] if task["slot"] >= 0}  # the trainers
        keeper = next(task["node"] for task in status["tasks"] if task["task"] == KEEPER_ROLE)

        def sharing_node(node: str) -> SharingNode:
            """Return the node with the restrictions of its policy, and with no site (local network)."""
            return SharingNode(node, "", policies.get(node, RowPolicies()).to_sharing_terms(may_see_samples=True))

        def may_move(owner: str, receiver: str) -> bool:
            job_allows_sharing = True
            return not row_refusal(job_allows_sharing, sharing_node(owner), sharing_node(receiver))

        violations = []
        for node, slot in slots.items():
            # If the keeper may not send to this node, the node may still have rows from an earlier keeper.
            keeper_may_send = may_move(keeper, node)
            expected_owners = {
                slots[owner]
                for owner in slots
                if owner != node and may_move(owner, node) and (may_move(owner, keeper) or not keeper_may_send)
            }
            used_owners = self.used_owners.get((slot, status["history"][-1]["round"]))
            if used_owners is None:
                continue
            is_correct = used_owners == expected_owners if keeper_may_send else used_owners <= expected_owners
            if not is_correct:
                violations.append(
                    f"{node} trained on rows of the slots {sorted(used_owners)}, its due are {sorted(expected_owners)}"
                )
        return violations
