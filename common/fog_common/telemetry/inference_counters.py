"""Counts the inference requests of a worker that serves a model, and turns the counts into Prometheus samples.

Each worker keeps a dict of counters and reports it to the coordinator, which sums them for its /metrics page. The
counters' names come from fixed sets, so that no input of a request can leak into one. This module does no I/O.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Mapping
from typing import Final, Literal, get_args

from fog_common.telemetry.metrics import Samples, add_histogram

RequestStage = Literal["queue", "compute", "network"]
"""A part of a request's time on the node.

`queue` lasts until its batch starts, `compute` is that batch, and `network` is the rest: reading, decoding, encoding
and writing.
"""
STAGES: Final[tuple[RequestStage, ...]] = get_args(RequestStage)
ERROR_TEXTS: Final = {
    "bad_input": "the input did not fit the model",
    "unauthorized": "the sender had no valid token or permission",
    "not_found": "the path, model or version was unknown",
    "too_large": "the request was too large",
    "unsupported": "the HTTP method or content type was wrong",
    "not_ready": "the model was not loaded, or the node was stopping",
    "queue_full": "requests came faster than the node answers",
    "deadline": "the answer was not ready in time",
    "failed": "the model failed while computing",
    "other": "the cause is unknown",
}
"""Why a request gets no answer, in plain words. What exactly was wrong may quote an input, so only the sender is told."""
REQUEST_BUCKET_BOUNDS: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    10.0,
)

REQUESTS_COUNTER: Final = "requests"
ERROR_COUNTERS: Final = {reason: f"errors/{reason}" for reason in ERROR_TEXTS}
ALWAYS_REPORTED_COUNTERS: Final = frozenset((REQUESTS_COUNTER, *ERROR_COUNTERS.values()))
"""A worker reports these even if its node's config turns metrics off, or the job's status would show 0 requests."""
ROW_COUNTERS: Final = {end: f"rows/{end}" for end in ("exit", "last", "fallback")}
"""The counters of answered rows (the single examples in requests), by where in the model their computation ended.

`exit` is an early-exit classifier, and `last` is the model's last block of layers. `fallback` counts the rows that the
node which took the request had to finish itself, because the model is split across nodes and the others failed.
"""
BUCKET_COUNTERS: Final = {
    stage: tuple(f"{stage}_le_{bound:g}" for bound in (*REQUEST_BUCKET_BOUNDS, math.inf)) for stage in STAGES
}
"""The counters of each stage's latency histogram, one for each bucket. They are not cumulative."""
SECONDS_COUNTERS: Final = {stage: f"request_{stage}_seconds" for stage in STAGES}


def count_request(counters: dict[str, float], reason: str | None = None) -> None:
    """Count a finished request. `reason` names its error, and is None if it was answered."""
    counters[REQUESTS_COUNTER] = counters.get(REQUESTS_COUNTER, 0.0) + 1.0
    if reason:
        name = ERROR_COUNTERS.get(reason, ERROR_COUNTERS["other"])
        counters[name] = counters.get(name, 0.0) + 1.0


def observe_latency(counters: dict[str, float], stage: RequestStage, seconds: float) -> None:
    """Count the time of one request in a stage."""
    bucket_counter = BUCKET_COUNTERS[stage][bisect_left(REQUEST_BUCKET_BOUNDS, seconds)]
    seconds_counter = SECONDS_COUNTERS[stage]
    counters[bucket_counter] = counters.get(bucket_counter, 0.0) + 1.0
    counters[seconds_counter] = counters.get(seconds_counter, 0.0) + max(0.0, seconds)


def add_request_samples(
    samples: Samples, job: str, sums: Mapping[str, float], requests_by_node: Mapping[str, float]
) -> None:
    """Add the samples of a job's requests.

    `sums` holds the counters summed over its workers, and `requests_by_node` each node's REQUESTS_COUNTER. Series start
    at 0, so that Prometheus's `rate` sees the first error.
    """
    samples.setdefault("fog_serving_requests_total", []).extend(
        ((job, node), count) for node, count in requests_by_node.items()
    )
    samples.setdefault("fog_serving_errors_total", []).extend(
        ((job, reason), sums.get(name, 0.0)) for reason, name in ERROR_COUNTERS.items()
    )
    samples.setdefault("fog_serving_rows_total", []).extend(
        ((job, end), sums.get(name, 0.0)) for end, name in ROW_COUNTERS.items()
    )
    for stage in STAGES:
        counts = [sums.get(name, 0.0) for name in BUCKET_COUNTERS[stage]]
        add_histogram(
            samples,
            "fog_serving_latency_seconds",
            REQUEST_BUCKET_BOUNDS,
            counts,
            sums.get(SECONDS_COUNTERS[stage], 0.0),
            (job, stage),
        )
