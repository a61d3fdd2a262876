"""reference/features.md: which training method has which feature, found by validating a small job for each pair."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from fog_common.errors import ConfigError
from fog_learning.core.job_checks.startable import check_startable
from fog_learning.core.job_reader import job_from
from fog_learning.core.registry import METHODS
from tools.reference import markdown

Spec = dict[str, Any]

INTRODUCTION: Final = """# Methods and features

Each cell is the answer of `fogctl validate` for a small job with that method and that one feature. Some features exclude each other, and `validate`
says so. `marl` learns from an environment instead of a data set, and has none of these."""

_JOB: Final[Spec] = {"name": "pair", "model": {"name": "mlp", "hidden": [16, 16]}, "data": {"name": "digits"}, "nodes": {"count": 6}}
_PERSONALISED: Final[Spec] = {"evaluation": {"where": "federated"}}
_SOURCES: Final[Spec] = {"data": {"views": {"left": "none", "right": "none"}}, "nodes": {"count": 2}}
_SHARING: Final[Spec] = {"privacy": {"share_samples": True}}
_NEEDS: Final[dict[str, Spec]] = {
    "centralized": _SHARING,
    "distill": {"method": {"variant": "fedmd"}, "data": {"public": {"rows": 100}}},
    "ditto": _PERSONALISED,
    "fcddt": {"method": {"cut": 1}},
    "fedper": _PERSONALISED,
    "fmtl": _PERSONALISED,
    "fog": {"method": {"mode": "vertical"}},
    "fpl": _SOURCES,
    "network_aware": {"method": {"local_steps": 1}, "data": {"arrive": {"intervals": 3}}, "train": {"rounds": 3}, **_SHARING},
    "per_fedavg": _PERSONALISED,
    "split": _SOURCES,
}
"""What a job of each method needs beside `_JOB`."""
_LEARNER: Final[Spec] = {"learner": {"import": "mine:Mine"}, "model": None, "data": None}
FEATURES: Final[dict[str, Spec]] = {
    "[Learner](../how-to/learners.md)": _LEARNER,
    "[Custom module](../how-to/train.md)": {"model": {"name": None, "hidden": None, "import": "mine:Net"}},
    "[Regression](../how-to/train.md)": {"loss": "mse", "data": {"name": "diabetes"}},
    "[Federated evaluation](../how-to/train.md)": _PERSONALISED,
    "[Server optimiser](../methods/fedavg.md)": {"method": {"server_optimizer": "adam"}},
    "[Own strategy](../how-to/write-a-strategy.md)": {"strategy": {"import": "mine:Mine"}},
    "[Robust rule](../methods/fedavg.md)": {"aggregation": {"rule": "clipped", "clip": 1.0}},
    "[Sampling](../how-to/stragglers.md)": {"participation": {"fraction": 0.5}},
    "[Asynchrony](../methods/async.md)": {"rounds": {"mode": "async", "buffer": 2}},
    "[Compression](../how-to/compress.md)": {"compression": {"up": {"topk": 0.1}}},
    "[Automatic codec](../how-to/compress.md)": {"compression": {"up": "auto"}},
}
"""Column -> what a job with the feature changes; None removes a key."""


def _merged(spec: Spec, changes: Spec) -> Spec:
    both = {key: _merged(spec.get(key, {}), value) if isinstance(value, dict) else value for key, value in changes.items()}
    return {key: value for key, value in (spec | both).items() if value is not None}


def refusal(method: str, changes: Spec) -> str:
    """Return why a small job of this method with these changes is refused; '' if it is not."""
    try:
        check_startable(job_from(_merged(_merged({**_JOB, "method": {"name": method}}, _NEEDS.get(method, {})), changes)))
    except ConfigError as error:
        return str(error)
    return ""


def refusals() -> dict[str, dict[str, str]]:
    """Return method -> column -> the refusal, or '', for all methods that train on a data set."""
    return {name: {column: refusal(name, changes) for column, changes in FEATURES.items()} for name in METHODS if METHODS[name].rates_model}


def page() -> Iterator[str]:
    found = refusals()
    yield INTRODUCTION
    yield markdown.table(("Method", *FEATURES), [(f"`{name}`", *("no" if why else "yes" for why in row.values())) for name, row in found.items()])
    yield "## Reasons"
    reasons: dict[tuple[str, str], list[str]] = {}
    for name, row in found.items():
        for column, why in row.items():
            if why:
                reason = why.partition(": ")[2].rpartition("; ")[0].replace(f"method {name} ", "It ", 1)
                reasons.setdefault((name, reason), []).append(column[1:].partition("]")[0].lower().replace("learner", "Learner"))
    rows = [(f"`{name}`", ", ".join(columns), markdown.text(f"{why[:1].upper()}{why[1:]}.")) for (name, why), columns in reasons.items()]
    yield markdown.table(("Method", "Lacks", "Reason"), rows)
