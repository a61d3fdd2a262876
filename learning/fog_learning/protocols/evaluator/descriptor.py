"""The evaluator, which evaluates the model on a node with data (`evaluation.by: data_node`).

It works for the root. A training method whose root can delegate evaluation adds `role(...)` and `MESSAGES` to the roles
and messages that it declares.
"""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import Command, Delivered, Event, Machine, OpCompleted, OpFailed, RunOp, Send
from fog_learning.core.method import Role
from fog_learning.protocols.evaluator.remote import EVALUATOR, EvaluationRequest, EvaluationResult
from fog_learning.protocols.rounds.op_inputs import present_refs


class Evaluator(Machine):
    """A state machine that runs the op `evaluate` on each model that the root sends.

    The op's tag, which comes back with its outcome, holds the sender and the request's ID: the version of the job's
    placement on nodes (`view`) and the root's number for the request (`count`). So the evaluator keeps no state. It can
    restart on any node, since the root asks again.
    """

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(root, EvaluationRequest(request_id, round_number, weights, local_state)):
                # The input "own" supplies the layers that are not averaged, which `weights` lacks.
                refs = present_refs(weights=weights, own=local_state)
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
