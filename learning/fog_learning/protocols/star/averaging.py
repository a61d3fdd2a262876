"""The ops by which a server makes the next weights of a round's updates."""

from __future__ import annotations

from fog_common.runtime.machine import Command, Handle, OpNumbers, Ref, Run, Tag
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.aggregation import Aggregation
from fog_learning.protocols.star.counted import Counted
from fog_learning.protocols.star.server_coding import ServerCoding
from fog_learning.strategies.commands import merge


def averaging(
    plan: StarSettings,
    rules: Aggregation,
    number: int,
    answers: list[Counted],
    total: Handle | None,
    weights: Ref,
    moments: dict[str, Ref],
    coding: ServerCoding | None,
) -> list[Command]:
    """Runs of which the last has the tag ("weights", number). total: sum of the updates, if the rule adds them as they come; moments: of the
    server's optimiser."""
    updates: list[tuple[Ref, float]] = [(answer.weights, answer.examples) for answer in answers if answer.weights is not None]

    def merged(tag: Tag, into: dict[str, Handle]) -> Run:
        if coding is not None and rules.streams:
            return coding.mean(weights, total, number, tag, into)
        return merge(rules, updates, weights, total, tag, into)

    if plan.server_optimizer == "none":
        return [merged(("weights", number), {})]
    mean = Handle(f"mean{number}")
    numbers: OpNumbers = {
        "kind": plan.server_optimizer,
        "lr": plan.server_lr,
        "beta1": plan.beta1,
        "beta2": plan.beta2,
        "eps": plan.eps,
        "round": number,
    }
    return [
        merged(("mean", number), {"weights": mean}),
        Run("server_opt", {"weights": weights, "mean": mean, **moments}, ("weights", number), numbers),
    ]
