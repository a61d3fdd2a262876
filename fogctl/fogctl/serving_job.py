"""Builds the job that serves a model, from the options of `fogctl serve` or the form on the web page.

Nodes are selected by name, by label, by tier or by site. The job is kept as a `Document`, which remembers the option
that set each key, so that errors can name that option.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from fog_common import config
from fog_common.config import Document
from fog_common.errors import ConfigError
from fog_learning.job.sections import job_spec
from fogctl.jobfile import validate_job

SELECT_KEYS: Final = {"tier": "tier", "site": "site", "node": "names"}
"""Maps each key of --on to the corresponding key of `nodes.select`."""


def serving_spec(
    model: str,
    selectors: Sequence[str],
    precision: str,
    name: str | None,
    overrides: Sequence[str],
    *,
    via: Sequence[str] = (),
    objective: str | None = None,
    sources: Sequence[str] = (),
    hold: float | None = None,
    count_classes: Sequence[str] = (),
    alarm_classes: Sequence[str] = (),
    **method_keys: Any,
) -> dict[str, Any]:
    """Build and validate the serving job that these options describe.

    `selectors` (--on) choose the nodes that take requests, and `via` those that run the later layers of a split model.
    Each of `sources` is a name, or several with commas between them. `method_keys` are keys of the job's `method`
    section, named like their options. `overrides` are assignments KEY=VALUE to any key of the job. A ConfigError names
    the option that is wrong.
    """
    from foglearn.submission import serving_job

    source_names = list(dict.fromkeys(source.strip() for text in sources for source in text.split(",")))
    # There is no file name for errors to show.
    document = config.Document(serving_job(model, has_sources=bool(source_names)), "")
    overrides_by_option = [
        ("--source", "method.sources", source_names or None),
        ("--hold", "method.hold_s", hold),
        ("--count", "method.count_classes", list(count_classes) or None),
        ("--alarm", "method.alarm_classes", list(alarm_classes) or None),
        ("--precision", "model.precision", precision),
        *((f"--{key.replace('_', '-')}", f"method.{key}", value) for key, value in method_keys.items()),
        ("--objective", "placement.objective", objective),
    ]
    for option, key, value in overrides_by_option:
        if value is not None:
            document = document.with_override(option, key, value)
    codec = method_keys.get("activations") or ""
    if "=" in codec:  # a compression codec with a parameter, such as quantize=4
        codec_name, amount = config.parse_assignment(codec, "--activations")
        document = document.with_override("--activations", "method.activations", {codec_name: amount})
    document = with_node_selection(document, selectors)
    document = with_node_selection(document, via, "--via", "placement")
    job, _ = validate_job(document, name=name, overrides=overrides)
    return job_spec(job)


def with_node_selection(
    document: Document, selectors: Sequence[str], option: str = "--on", section: str = "nodes.select"
) -> Document:
    """Return the job file with the selectors of `option` written to `section`. Raises ConfigError for a bad one."""
    select: dict[str, Any] = {}
    for text in selectors:
        key, _, values = text.partition("=")
        if not values or not (key in SELECT_KEYS or key.startswith("label.")):
            raise ConfigError(f"{option}: expected tier=…, site=…, node=… or label.KEY=…, got {text!r}")
        if key in SELECT_KEYS:
            select.setdefault(SELECT_KEYS[key], []).extend(values.split(","))
        else:
            labels = select.setdefault("labels", {})
            first_value = labels.setdefault(key.removeprefix("label."), values)
            if first_value != values:
                raise ConfigError(f"{option}: {key} is given twice, and a node has one value for it; leave one out")
    if {"tier", "names"} <= select.keys():
        raise ConfigError(f"{option}: nodes that you name are used whatever their tier; leave tier= out")
    for key, selected in select.items():
        document = document.with_override(option, f"{section}.{key}", selected)
    return document
