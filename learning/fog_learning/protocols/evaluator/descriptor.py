"""Parts of the descriptor of every method whose root may leave the rating to a node with data (`evaluation.by: data_node`)."""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import Command, Delivered, Event, Machine, OpCompleted, OpFailed, RunOp, Send
from fog_learning.core.method import Role
from fog_learning.protocols.evaluator.remote import EVALUATOR, EvaluationRequest, EvaluationResult


class Evaluator(Machine):
    """It has no state, so it may begin anew on any node: the root asks again."""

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
    """root: the role for which it rates."""
    return Role(
        EVALUATOR,
        Evaluator,
        bound="free",
        rates=True,
        count=lambda job, plan: int(job.evaluation.by == "data_node"),
        talks_to=(root,),
    )
