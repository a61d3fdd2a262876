"""Measures how much each update of a round contributed, by federated Shapley values or by leaving one out.

The source is Wang et al. 2020, "A Principled Approach to Data Valuation for Federated Learning". Each update is a
player in a cooperative game.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from itertools import combinations
from math import comb, isfinite
from random import Random
from statistics import fmean
from typing import Any, Protocol, cast

from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.backend import OpResult, OpRunner
from fog_learning.core.evaluation.evaluation_sums import evaluation_metrics
from fog_learning.core.evaluation.job_metrics import JobMetrics
from fog_learning.core.op import Arguments
from fog_learning.features.contributions import contribution_metric
from fog_learning.job.sections import JobFile
from fog_learning.strategies.robust import combine, matching_updates

Utility = Callable[[frozenset[int]], float]
"""Maps a set of players to what they achieve together."""


def leave_one_out(utility: Utility, player_count: int) -> list[float]:
    grand_coalition = frozenset(range(player_count))
    return [utility(grand_coalition) - utility(grand_coalition - {player}) for player in range(player_count)]


def exact_shapley(utility: Utility, player_count: int) -> list[float]:
    subsets = [
        frozenset(coalition) for size in range(player_count) for coalition in combinations(range(player_count), size)
    ]
    return [
        sum(
            (utility(coalition | {player}) - utility(coalition)) / comb(player_count - 1, len(coalition))
            for coalition in subsets
            if player not in coalition
        )
        / player_count
        for player in range(player_count)
    ]


def sampled_shapley(utility: Utility, player_count: int, permutations: int, rng: Random) -> list[float]:
    """Estimate the values of at least two players, so that they add up to the total gain.

    One update alone brings most of a round's gain, so the first position in an order is counted exactly and only the
    others are sampled. The orders are rotations of a random one, which spreads each player evenly over the positions.
    """
    marginal_gains: list[list[float]] = [[] for _ in range(player_count)]
    order = list(range(player_count))
    rotations = min(player_count, permutations)
    empty_utility = utility(frozenset())
    for iteration in range(permutations):
        if iteration % rotations == 0:
            rng.shuffle(order)
        # Space the rotations of one shuffle evenly around the order, also if there are fewer of them than players.
        shift = iteration % rotations * player_count // rotations
        rotated = order[shift:] + order[:shift]
        for position in range(1, player_count):
            marginal_gains[rotated[position]].append(
                utility(frozenset(rotated[: position + 1])) - utility(frozenset(rotated[:position]))
            )
    values = [
        (utility(frozenset({player})) - empty_utility + (player_count - 1) * fmean(gains)) / player_count
        for player, gains in enumerate(marginal_gains)
    ]
    residual = utility(frozenset(order)) - empty_utility - sum(values)
    return [value + residual / player_count for value in values]


class _EvaluatingBackend(OpRunner, Protocol):
    """The object that runs the server's ops, if it also holds test data and can run the op `evaluate`."""

    job: JobFile


def value_updates(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Report the value of each update whose tensors match the model, as the metrics value0, value1 ….

    Its inputs are the updates add0, add1 … and the model `like` from which they were trained. Its params are their
    example counts n0, n1 …, `round`, and those of `combine`, the op that aggregates updates.

    A set of updates is worth the score of the model that the job's aggregation rule makes of them, and the empty set is
    worth the score of `like`. If any value is not finite, none is reported.
    """
    evaluator = cast(_EvaluatingBackend, backend)
    job = evaluator.job
    reference_weights = inputs["like"]
    valuation = job.valuation  # the job file's section `contributions`
    metric = contribution_metric(job)
    job_metrics = JobMetrics.from_job(job)
    assert valuation is not None
    # An update's `slot` is normally its node's number. Here it records the update's index among the inputs, because
    # those that do not match the model are left out.
    updates = matching_updates(
        inputs, {**params, **{f"slot{i}": i for i in range(int(params["updates"]))}}, reference_weights
    )

    @cache
    def utility(coalition: frozenset[int]) -> float:
        update_indices = [updates[player].slot for player in sorted(coalition)]
        model = reference_weights
        if update_indices:
            subset = {
                "like": reference_weights,
                **{f"add{position}": inputs[f"add{i}"] for position, i in enumerate(update_indices)},
            }
            counts = {f"n{position}": params[f"n{i}"] for position, i in enumerate(update_indices)}
            model = combine(backend, task, subset, {**params, **counts, "updates": len(update_indices)})[0]["weights"]
        _, evaluation = evaluator.run("evaluate", task, {"weights": model}, {"round": params["round"]})
        scores = evaluation_metrics(evaluation)
        scores = job_metrics.for_round_record(scores) if job_metrics else scores
        if metric.name not in scores:
            raise OpError(f"the evaluation gives no {metric.title}; set contributions.metric to one that it gives")
        return scores[metric.name] if metric.better == "more" else -scores[metric.name]

    if valuation.by == "leave_one_out":
        values = leave_one_out(utility, len(updates))
    elif len(updates) < 2 or valuation.max_evaluations(len(updates)) == 2 ** len(updates):  # all subsets
        values = exact_shapley(utility, len(updates))
    else:
        rng = Random(f"shapley/{job.seed}/{params['round']}")
        values = sampled_shapley(utility, len(updates), valuation.permutations, rng)
    if not all(map(isfinite, values)):
        return {}, {}
    return {}, {f"value{update.slot}": value for update, value in zip(updates, values, strict=True)}
