"""Parts of the descriptor of every method whose root may leave the rating to a node with data (`evaluation.by: data_node`)."""

from __future__ import annotations

from typing import Final

from fog_learning.core.method import Role
from fog_learning.protocols.evaluator.messages import EVALUATOR, ModelRated, RateModel
from fog_learning.protocols.evaluator.task import Evaluator

MESSAGES: Final = (RateModel, ModelRated)


def role(root: str) -> Role:
    """root: the role for which it rates."""
    return Role(EVALUATOR, Evaluator, bound="free", rates=True, count=lambda job, plan: int(job.evaluation.by == "data_node"), talks_to=(root,))
