"""The value of each update of a round: federated Shapley values (Wang et al. 2020, A Principled Approach to Data Valuation for Federated Learning)."""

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
from fog_learning.core.evaluation_sums import rated_numbers
from fog_learning.core.job_metrics import JobMetrics
from fog_learning.core.op import Arguments
from fog_learning.features.contributions import valued_metric
from fog_learning.job.sections import JobFile
from fog_learning.strategies.robust import combine, fitting

Utility = Callable[[frozenset[int]], float]
"""A set of players -> what they achieve together."""


def leave_one_out(utility: Utility, players: int) -> list[float]:
    everyone = frozenset(range(players))
    return [utility(everyone) - utility(everyone - {player}) for player in range(players)]


def exact_shapley(utility: Utility, players: int) -> list[float]:
    subsets = [frozenset(some) for size in range(players) for some in combinations(range(players), size)]
    return [
        sum((utility(some | {player}) - utility(some)) / comb(players - 1, len(some)) for some in subsets if player not in some) / players
        for player in range(players)
    ]


def sampled_shapley(utility: Utility, players: int, permutations: int, random: Random) -> list[float]:
    """Estimate the values of at least two players, so that they add up to the whole gain.

    One update alone brings most of a round's gain, so the first place is counted exactly and only the others are sampled. The orders are rotations
    of a random one, which gives each player the places evenly.
    """
    later: list[list[float]] = [[] for _ in range(players)]
    order, rotations, nothing = list(range(players)), min(players, permutations), utility(frozenset())
    for turn in range(permutations):
        if not turn % rotations:
            random.shuffle(order)
        shift = turn % rotations * players // rotations
        rotated = order[shift:] + order[:shift]
        for place in range(1, players):
            later[rotated[place]].append(utility(frozenset(rotated[: place + 1])) - utility(frozenset(rotated[:place])))
    values = [(utility(frozenset({player})) - nothing + (players - 1) * fmean(gains)) / players for player, gains in enumerate(later)]
    rest = utility(frozenset(order)) - nothing - sum(values)
    return [value + rest / players for value in values]


class _Evaluating(OpRunner, Protocol):
    """The backend of a root that evaluates, with torch or with a Learner."""

    job: JobFile


def value_updates(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """Inputs and numbers as of `combine`, and `round`. Gives value0, value1 … of the updates that fit; none if an evaluation is not finite.

    A set of updates is worth the metric of the model that the job's rule makes of them; the empty set that of `like`.
    """
    evaluator = cast(_Evaluating, backend)
    job, like = evaluator.job, inputs["like"]
    section, metric, metrics = job.valuation, valued_metric(job), JobMetrics.of(job)
    assert section is not None
    updates = fitting(inputs, {**numbers, **{f"slot{i}": i for i in range(int(numbers["updates"]))}}, like)

    @cache
    def utility(some: frozenset[int]) -> float:
        chosen, model = [updates[player].slot for player in sorted(some)], like
        if chosen:
            refs = {"like": like, **{f"add{at}": inputs[f"add{i}"] for at, i in enumerate(chosen)}}
            counts = {f"n{at}": numbers[f"n{i}"] for at, i in enumerate(chosen)}
            model = combine(backend, task, refs, {**numbers, **counts, "updates": len(chosen)})[0]["weights"]
        scores = rated_numbers(evaluator.run("evaluate", task, {"weights": model}, {"round": numbers["round"]})[1])
        scores = metrics.recorded(scores) if metrics else scores
        if metric.name not in scores:
            raise OpError(f"the evaluation gives no {metric.title}; set contributions.metric to one that it gives")
        return scores[metric.name] if metric.better == "more" else -scores[metric.name]

    if section.by == "leave_one_out":
        values = leave_one_out(utility, len(updates))
    elif len(updates) < 2 or section.evaluations(len(updates)) == 1 << len(updates):
        values = exact_shapley(utility, len(updates))
    else:
        values = sampled_shapley(utility, len(updates), section.permutations, Random(f"shapley/{job.seed}/{numbers['round']}"))
    return {}, {f"value{update.slot}": value for update, value in zip(updates, values, strict=True)} if all(map(isfinite, values)) else {}
