"""The comparison of a model with trivial predictions, as the coordinator reports it for a job and a model version."""

from __future__ import annotations

from msgspec import Struct


class TrivialPrediction(Struct, frozen=True, kw_only=True):
    kind: str
    """`commonest_class`, `mean`, `last_value` or `last_season`."""
    title: str
    """For a person, such as 'the values a week earlier'."""
    value: float
    """Its metric, on the same held-out examples as the model's."""


class Baseline(Struct, frozen=True, kw_only=True):
    """How a model compares with predictions that need no training."""

    metric: str
    """`accuracy`, `macro_f1` or `rmse`."""
    model_value: float
    predictions: tuple[TrivialPrediction, ...]
    """At least one, with the best first."""
    beaten: bool
    """Whether the model is better than all of them."""
