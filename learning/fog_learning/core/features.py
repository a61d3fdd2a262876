"""The features that a job may ask of any training method. A method that lacks one gives its reason in `Method.refuses`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Literal

from msgspec import UNSET

from fog_learning.job.sections import JobFile
from fog_learning.models import is_own

Feature = Literal[
    "learner",
    "custom_module",
    "regression",
    "federated_evaluation",
    "server_optimizer",
    "strategy",
    "robust_rule",
    "sampling",
    "asynchrony",
    "compression",
]

FEATURES: Final[dict[Feature, tuple[str, Callable[[JobFile], bool]]]] = {
    "learner": ("learner", lambda job: job.learner is not UNSET),
    "custom_module": ("model", lambda job: is_own(job.model)),
    "regression": ("loss", lambda job: job.regression),
    "federated_evaluation": ("evaluation.where", lambda job: job.evaluation.where == "federated"),
    "server_optimizer": ("method.server_optimizer", lambda job: job.method.get("server_optimizer", "none") != "none"),
    "strategy": ("strategy", lambda job: job.strategy is not UNSET),
    "robust_rule": ("aggregation", lambda job: job.averaging.rule != "mean"),
    "sampling": ("participation", lambda job: job.participation is not None),
    "asynchrony": ("rounds", lambda job: job.rounds is not None),
    "compression": ("compression", lambda job: job.compression is not None),
}
"""Feature -> (the key that asks for it, whether a job does)."""
