"""A reply as the JSON of `fogctl --json`: the fields of its struct, with the numbers of rounds beside the other fields."""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec import Struct

from fog_common.wire.api.fleet import Top, TopJob
from fog_common.wire.api.jobs import JobResult, JobStatus, RoundShown

YIELDING: Final = frozenset({"evaluated_peer", "gains"})
"""Fields of a round whose names a released program may have given to a metric. Such a metric takes the field's place in JSON."""
TAKEN: Final = frozenset(
    {
        *(set(RoundShown.__struct_fields__) - YIELDING),
        *TopJob.__struct_fields__,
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
"""Keys of JSON beside which headline numbers stand, those of `fogctl demo` and `fogctl sim` included: no headline number has such a name."""


def shown(body: Struct) -> dict[str, Any]:
    """The body as builtins. A round's numbers, and a job's recent numbers in Top, stand beside the other keys: `{round, accuracy, …}`."""
    found: dict[str, Any] = _json(body)
    match body:
        case JobStatus():
            found["history"] = [*map(_flat_round, found["history"])]
        case JobResult():
            found["status"] = shown(body.status)
        case Top():
            found["jobs"] = [_beside(job, "recent") for job in found["jobs"]]
        case _:
            pass
    return found


def shown_round(entry: RoundShown) -> dict[str, Any]:
    return _flat_round(_json(entry))


def _flat_round(entry: dict[str, Any]) -> dict[str, Any]:
    for key in YIELDING & entry["numbers"].keys():
        entry.pop(key, None)
    return _beside(entry, "numbers")


def _json(body: Struct) -> dict[str, Any]:
    found: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(body))
    return found


def _beside(entry: dict[str, Any], key: str) -> dict[str, Any]:
    """The entries of one key beside the others, which win."""
    return {**entry.pop(key), **entry}
