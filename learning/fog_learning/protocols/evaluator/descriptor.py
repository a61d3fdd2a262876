"""The evaluator role, which evaluates the model on a node with data (`evaluation.by: data_node`).

A method adds it to its descriptor if its root, the task that closes rounds, can delegate evaluation.
"""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import Command, Delivered, Event, Machine, OpCompleted, OpFailed, RunOp, Send
from fog_learning.core.method import Role
from fog_learning.protocols.evaluator.remote import EVALUATOR, EvaluationRequest, EvaluationResult


class Evaluator(Machine):
    """Evaluates each model that the root sends. It is stateless and can restart on any node, since the root asks again."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(root, EvaluationRequest(request_id, round_number, weights, local_state)):
                refs = {"weights": weights} if local_state is None else {"weights": weights, "own": local_state}
                return [RunOp("evaluate", refs, (root, *request_id), {"round": round_number})]
            case OpCompleted((str(root), int(view), int(count)), _, metrics):
                return [Send(root, EvaluationResult((view, count), metrics))]
            case OpFailed((str(root), int(view), int(count)), reason):
                return [Send(root, EvaluationResult((view, count), reason=reason[:300]))]
        return []


MESSAGES: Final = (EvaluationRequest, EvaluationResult)


def role(root: str) -> Role:
    """Return the role of an evaluator that works for the role `root`."""
    return Role(
        EVALUATOR,
        Evaluator,
        bound="free",
        rates=True,
        count=lambda job, plan: int(job.evaluation.by == "data_node"),
        talks_to=(root,),
    )
