"""The job that serves a model, made from the options of `fogctl serve` or the form of the web page."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from fog_common import config
from fog_common.config import Document
from fog_common.errors import ConfigError
from fog_learning.job.sections import job_spec
from fogctl.jobfile import job_and_warnings

SELECTORS: Final = {"tier": "tier", "site": "site", "node": "names"}
"""Key of --on -> key of `nodes.select`."""


def serving_spec(
    model: str,
    on: Sequence[str],
    precision: str,
    name: str | None,
    sets: Sequence[str],
    *,
    via: Sequence[str] = (),
    objective: str | None = None,
    **keys: Any,
) -> dict[str, Any]:
    """The job file that the options stand for. keys: of the method, named like their options. ConfigError names the option."""
    from foglearn.submission import serving_job

    document = config.Document(serving_job(model), "")
    document = document.overridden("--precision", "model.precision", precision)
    for key, value in keys.items():
        if value is not None:
            document = document.overridden(f"--{key.replace('_', '-')}", f"method.{key}", value)
    if "=" in (codec := keys.get("activations") or ""):
        name_of_codec, amount = config.assignment(codec, "--activations")
        document = document.overridden("--activations", "method.activations", {name_of_codec: amount})
    if objective is not None:
        document = document.overridden("--objective", "placement.objective", objective)
    job, _ = job_and_warnings(with_selection(with_selection(document, on), via, "--via", "placement"), name=name, sets=sets)
    return job_spec(job)


def with_selection(document: Document, on: Sequence[str], option: str = "--on", section: str = "nodes.select") -> Document:
    """The job file with the nodes of the options --on, or of another such option. ConfigError for a wrong one."""
    select: dict[str, Any] = {}
    for text in on:
        key, _, values = text.partition("=")
        if not values or not (key in SELECTORS or key.startswith("label.")):
            raise ConfigError(f"{option}: expected tier=…, site=…, node=… or label.KEY=…, got {text!r}")
        if key in SELECTORS:
            select.setdefault(SELECTORS[key], []).extend(values.split(","))
        elif select.setdefault("labels", {}).setdefault(key.removeprefix("label."), values) != values:
            raise ConfigError(f"{option}: {key} is given twice, and a node has one value for it; leave one out")
    if {"tier", "names"} <= select.keys():
        raise ConfigError(f"{option}: node= names the nodes, whatever their tier; leave tier= out")
    for key, chosen in select.items():
        document = document.overridden(option, f"{section}.{key}", chosen)
    return document
