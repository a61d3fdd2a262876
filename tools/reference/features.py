"""Generates docs/reference/features.md, which shows the features of each training method and their conflicts.

A method is a learning algorithm that a job file can name, such as `fedavg`, and a feature is an option of a job, such
as compression. To find out what a method supports, this validates a small job for each pair of method and feature. The
dictionaries below (`Spec`) are fragments of job files, which are merged to make those jobs. Their method names and keys
are only test input here, and docs/reference/job-file.md explains them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from fog_common.errors import ConfigError
from fog_learning.core.registry import METHODS
from fog_learning.features import table
from fog_learning.features.feature import Conflict
from fog_learning.validation.job_reader import job_from
from fog_learning.validation.startable import check_startable
from tools.reference import markdown

Spec = dict[str, Any]

INTRODUCTION: Final = """# Methods and features

Each cell is the answer of `fogctl validate` for a small job with that method and that one feature. The [method's \
page](../methods/index.md) says
which forms of a feature it has. Some features also [exclude each other](#conflicts).
`marl` learns from an environment instead of a data set, and has none of these."""
CONFLICTS_INTRODUCTION: Final = """## Conflicts

`fogctl validate` refuses a job that has a feature together with one of the settings in its table. Some rows hold \
only for certain values, or beside
a further key. A conflict is listed under one of its two features. A [method](../methods/index.md) may have further \
limits."""

_BASE_JOB: Final[Spec] = {
    "name": "pair",
    "model": {"name": "mlp", "hidden": [16, 16]},
    "data": {"name": "digits"},
    "nodes": {"count": 6},
}
_FEDERATED_EVALUATION: Final[Spec] = {"evaluation": {"where": "federated"}}
_TWO_SOURCES: Final[Spec] = {"data": {"views": {"left": "none", "right": "none"}}, "nodes": {"count": 2}}
"""Two nodes that each supply one input (a view of the same examples) to a joint model."""
_CUSTOM_MODULE: Final[Spec] = {"name": None, "hidden": None, "import": "mine:Net"}
_SAMPLE_SHARING: Final[Spec] = {"privacy": {"share_samples": True}}
_METHOD_REQUIREMENTS: Final[dict[str, Spec]] = {
    "centralized": _SAMPLE_SHARING,
    "distill": {"method": {"variant": "fedmd"}, "data": {"public": {"rows": 100}}},
    "ditto": _FEDERATED_EVALUATION,
    "fcddt": {"method": {"cut": 1}},
    "fedper": _FEDERATED_EVALUATION,
    "fmtl": _FEDERATED_EVALUATION,
    "fog": {"method": {"mode": "vertical"}},
    "fpl": _TWO_SOURCES,
    "network_aware": {
        "method": {"local_steps": 1},
        "data": {"arrive": {"intervals": 3}},
        "train": {"rounds": 3},
        **_SAMPLE_SHARING,
    },
    "per_fedavg": _FEDERATED_EVALUATION,
    "split": _TWO_SOURCES,
}
"""What a job of each method needs beside `_BASE_JOB`."""
_FEATURE_OVERRIDES: Final[dict[tuple[str, str], Spec]] = {
    ("distill", "Robust rule"): {"aggregation": {"rule": "median"}},
    ("fedper", "Custom module"): {"model": _CUSTOM_MODULE, "method": {"head": ["head"]}},
    ("fpl", "Federated evaluation"): {"data": {"local": True}, **_FEDERATED_EVALUATION},
    ("split", "Federated evaluation"): {"data": {"local": True}, **_FEDERATED_EVALUATION},
    **{
        (name, "Automatic codec"): {"compression": {"up": "auto", "down": "float16"}}
        for name in ("ditto", "fedper", "per_fedavg")
    },
}
"""Replaces the changes in FEATURES for a method that supports the feature only in another form."""
_LEARNER: Final[Spec] = {"learner": {"import": "mine:Mine"}, "model": None, "data": None}
"""A Learner is the user's own training code, which takes the place of the sections `model` and `data`."""
FEATURES: Final[dict[str, Spec]] = {
    "Learner": _LEARNER,
    "Custom module": {"model": _CUSTOM_MODULE},
    "Regression": {"loss": "mse", "data": {"name": "diabetes"}},
    "Federated evaluation": _FEDERATED_EVALUATION,
    "Server optimiser": {"method": {"server_optimizer": "adam"}},
    "Own strategy": {"strategy": {"import": "mine:Mine"}},
    "Robust rule": {"aggregation": {"rule": "clipped", "clip": 1.0}},
    "Sampling": {"participation": {"fraction": 0.5}},
    "Asynchrony": {"rounds": {"mode": "async", "buffer": 2}},
    "Compression": {"compression": {"up": {"topk": 0.1}}},
    "Automatic codec": {"compression": {"up": "auto"}},
}
"""Maps each column of the table to the changes that turn its feature on in a job. None removes a key."""


def _deep_merge(spec: Spec, changes: Spec) -> Spec:
    merged_changes = {
        key: _deep_merge(spec.get(key, {}), value) if isinstance(value, dict) else value
        for key, value in changes.items()
    }
    return {key: value for key, value in (spec | merged_changes).items() if value is not None}


def validation_error(method: str, changes: Spec) -> str:
    """Return why a small job with this method and these changes is refused, or '' if it is valid."""
    try:
        method_job = _deep_merge({**_BASE_JOB, "method": {"name": method}}, _METHOD_REQUIREMENTS.get(method, {}))
        check_startable(job_from(_deep_merge(method_job, changes)))
    except ConfigError as error:
        return str(error)
    return ""


def validation_errors() -> dict[str, dict[str, str]]:
    """Return the result of `validation_error` by method and column, for all methods that evaluate a model on data."""
    names = [name for name in METHODS if METHODS[name].rates_model]
    return {
        name: {
            column: validation_error(name, _FEATURE_OVERRIDES.get((name, column), changes))
            for column, changes in FEATURES.items()
        }
        for name in names
    }


def page() -> Iterator[str]:
    errors_by_method = validation_errors()
    yield INTRODUCTION
    yield markdown.table(
        ("Method", *FEATURES),
        [
            (f"`{name}`", *("no" if error else "yes" for error in row.values()))
            for name, row in errors_by_method.items()
        ],
    )
    yield "## Reasons"
    reasons: dict[tuple[str, str], list[str]] = {}
    for name, row in errors_by_method.items():
        for column, error in row.items():
            if error:
                # An error has the form "KEY: REASON; REMEDY".
                _, _, reason_and_remedy = error.partition(": ")
                reason, _, _ = reason_and_remedy.rpartition("; ")
                reason = reason.replace(f"method {name} ", "It ", 1)
                reasons.setdefault((name, reason), []).append(column.lower().replace("learner", "Learner"))
    rows = [
        (f"`{name}`", ", ".join(columns), markdown.escape_text(f"{reason[:1].upper()}{reason[1:]}."))
        for (name, reason), columns in reasons.items()
    ]
    yield markdown.table(("Method", "Lacks", "Reason"), rows)
    yield from _conflict_sections()


def _conflict_sections() -> Iterator[str]:
    yield CONFLICTS_INTRODUCTION
    settings: dict[str, dict[str, list[str]]] = {}  # title -> reason -> settings
    for feature in table.FEATURES:
        for conflict in feature.conflicts:
            by_reason = settings.setdefault(feature.title, {})
            by_reason.setdefault(_conflict_reason(conflict), []).append(f"`{conflict.setting}`")
    for title, by_reason in sorted(settings.items()):
        yield f"### {title}"
        yield markdown.table(
            ("Conflicts with", "Reason"),
            [(", ".join(conflicting), reason) for reason, conflicting in by_reason.items()],
        )


def _conflict_reason(conflict: Conflict) -> str:
    """Return the reason with its placeholders filled in general terms, and without a remedy like 'remove it'."""
    reason = re.sub(r"; remove (it|the key|the section|one of the two)$", "", conflict.reason)
    return markdown.escape_text(re.sub(r"(method )?\$method", "the method", reason).replace("$rule", "a robust rule"))
