"""Converts a reply of the coordinator into the JSON that the command-line client prints with `fogctl --json`.

The JSON has the fields of the reply's struct, except that the metrics of a round (`numbers`) are flattened into it.
Metrics and fields therefore share one namespace, and this module also lists the names that metrics must avoid.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec import Struct

from fog_common.wire.api.fleet import FleetOverview, OverviewJob
from fog_common.wire.api.jobs import JobResult, JobStatus, RoundInfo

OVERRIDABLE_ROUND_FIELDS: Final = frozenset({"evaluated_peer", "gains"})
"""Fields of a round whose names are not reserved, because a user's code may already report a metric of that name. Such
a metric replaces the field in the JSON.
"""
RESERVED_METRIC_NAMES: Final = frozenset(
    {
        *(set(RoundInfo.__struct_fields__) - OVERRIDABLE_ROUND_FIELDS),
        *OverviewJob.__struct_fields__,
        *(
            "broker",
            "broker_address",
            "broker_bytes",
            "by_node",
            "byte_parts",
            "class_metrics",
            "events",
            "history",
            "log_digest",
            "own_models",
            "pairs",
            "real_s",
            "result",
            "simulated",
            "step_bytes",
            "stray_bytes",
            "total_s",
        ),
    }
)
"""The names that a primary metric (one by which a job is judged) may not have. They are the other keys of the JSON
objects in which such metrics appear, including those that `fogctl demo` and `fogctl sim` print.
"""


def reply_to_json(body: Struct) -> dict[str, Any]:
    """Return a reply as built-in types, with its metrics flattened, as in `{round, accuracy, …}`.

    This applies to the metrics of each round, and to the recent metrics of each job in a `FleetOverview`.
    """
    fields: dict[str, Any] = _to_builtins(body)
    match body:
        case JobStatus():
            fields["history"] = [*map(_flatten_round, fields["history"])]
        case JobResult():
            fields["status"] = reply_to_json(body.status)
        case FleetOverview():
            fields["jobs"] = [_flatten_key(job, "recent") for job in fields["jobs"]]
        case _:
            pass
    return fields


def round_to_json(entry: RoundInfo) -> dict[str, Any]:
    return _flatten_round(_to_builtins(entry))


def _flatten_round(fields: dict[str, Any]) -> dict[str, Any]:
    metrics = fields["numbers"]
    for key in OVERRIDABLE_ROUND_FIELDS & metrics.keys():
        fields.pop(key, None)
    return _flatten_key(fields, "numbers")


def _to_builtins(body: Struct) -> dict[str, Any]:
    fields: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(body))
    return fields


def _flatten_key(fields: dict[str, Any], key: str) -> dict[str, Any]:
    """Move the entries under `key` up into the dictionary itself. Its existing keys take precedence."""
    return {**fields.pop(key), **fields}
