"""Measures the costs of an evaluation under differential privacy (DP), on MNIST.

In a private evaluation, each node adds noise to its counts of correct answers, so the reported accuracy has an error
bar. The evaluation also uses some of the privacy budget, which leaves less for training. This module measures the
model's test accuracy, the width of the error bar, and how often the bar covers the exact accuracy when the noise is
drawn again. Everything runs in one process, where a slot is one node's numbered part of the data.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from fog_learning.job.sections import JobFile
    from fog_sim.local import LocalRun

NODES: Final = 10
SEEDS: Final = 3
DRAWS: Final = 200
BOUNDS: Final[dict[str, tuple[str, float, str]]] = {
    "dp_evaluated_accuracy": (
        "at least",
        0.90,
        "MNIST test set, 10 nodes, epsilon 3 with evaluation; the least of 3 seeds",
    ),
    "dp_error_bar": ("at most", 0.02, "of the result's private accuracy, if every round is evaluated"),
    "dp_error_bar_coverage": (
        "at least",
        0.90,
        "share of 200 draws whose error bar covers the exact accuracy; the least of 3 seeds",
    ),
}
"""For each figure: the kind of its bound, the bound, and a description."""


def measure(spec: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the figures of BOUNDS. `spec` is a job with DP for each example, which here is evaluated every round."""
    results = [_measure_job(spec | {"seed": seed, "evaluation": {"where": "federated"}}) for seed in range(SEEDS)]
    by_seed = {name: [result[name] for result in results] for name in results[0]}
    return {
        "dp_evaluated_accuracy": {
            "value": min(by_seed["test"]),
            **{name: by_seed[name] for name in ("test", "reported", "exact")},
        },
        "dp_error_bar": {"value": max(by_seed["error_bar"]), "earlier_rounds": max(by_seed["earlier_error_bar"])},
        "dp_error_bar_coverage": {"value": min(by_seed["coverage"]), "most": max(by_seed["coverage"])},
    }


def _measure_job(spec: dict[str, Any]) -> dict[str, float]:
    """Train one job, and return its accuracies and error bars.

    `test` is the accuracy on the central test set. `reported` and `exact` are that on the nodes' data, with and without
    noise.
    """
    from fog_common.privacy.error_bar import ERROR_BAR
    from fog_learning.validation.job_reader import job_from
    from fog_sim.local import run_local

    job = job_from(spec)
    run = run_local(job, NODES)
    # A backend's `run` returns the output tensors and the metrics of a named computation.
    counts = [
        run.backend.run("evaluate_local", "", {"weights": run.weights}, {"slot": slot})[1] for slot in range(NODES)
    ]
    exact = sum(count["correct"] for count in counts) / sum(count["examples"] for count in counts)
    rng = Random(job.seed)
    draws = [_evaluate_again(job, run, rng) for _ in range(DRAWS)]
    _, test_metrics = run.backend.run("evaluate", "", {"weights": run.weights}, {})
    final_metrics = run.numbers
    first_round_metrics = run.history[0].numbers
    return {
        "test": test_metrics["accuracy"],
        "reported": final_metrics["accuracy"],
        "exact": exact,
        "error_bar": final_metrics[ERROR_BAR],
        "earlier_error_bar": first_round_metrics[ERROR_BAR],
        "coverage": sum(abs(draw["accuracy"] - exact) <= draw[ERROR_BAR] for draw in draws) / DRAWS,
    }


def _evaluate_again(job: JobFile, run: LocalRun, rng: Random) -> dict[str, float]:
    """Repeat the private evaluation of the final model with new noise, and return its metrics.

    Each node gets new secrets, from which the noise is derived, and an empty ledger of spent privacy budget.
    """
    from fog_common.privacy.ledger import MemoryLedgerStore
    from fog_common.runtime.checkpoints.task_log import MemoryLog
    from fog_learning.core.evaluation.evaluation_sums import federated_metrics
    from fog_learning.core.op import FINAL_EVALUATION_PARAM
    from fog_learning.privacy.guard import PrivacyGuard
    from fog_learning.privacy.secrets import NodeSecrets

    metrics_by_slot = {}
    for slot in range(NODES):
        guard = PrivacyGuard(
            job, run.backend, NODES, NodeSecrets(job.name, rng.randbytes), lambda name: MemoryLog(), MemoryLedgerStore()
        )
        metrics_by_slot[slot] = guard.run(
            "evaluate_local", "", {"weights": run.weights}, {"slot": slot, FINAL_EVALUATION_PARAM: 1}
        )[1]
    return federated_metrics(metrics_by_slot)
