"""The settings of a job that serves a model, which are the keys of the `method` section of its job file.

`CutKeys` adds the keys for splitting the model across nodes.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from fog_common.ids import Id
from fog_common.wire.serving.deployment import DEFAULT_MAX_BATCH
from fog_common.wire.serving.sources import MAX_SOURCES
from fog_common.wire.types import Names, PositiveRatio, WaitSeconds
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES
from fog_learning.serving.inference.op_table import AgreeBy
from fog_learning.serving.inference.split_settings import CutKeys


class Plan(CutKeys, kw_only=True):
    max_batch: Annotated[int, Meta(ge=1, le=65_536)] = DEFAULT_MAX_BATCH
    """The largest number of examples that are computed in one batch. A larger request is split. A node that is short of
    memory gets a lower limit.
    """
    batch_wait_s: Annotated[float, Meta(ge=0, le=10)] = 0.0
    """How many seconds a request that arrived while the node was busy may wait for a fuller batch. It never waits for
    more than half of its deadline, and an idle node never waits.
    """
    deadline_s: Annotated[float, Meta(gt=0, le=3600)] = 10.0
    """A request that has no answer after this many seconds fails with status 504. A request can ask for a shorter
    deadline.
    """
    queue_requests: Annotated[int, Meta(ge=1, le=10_000)] = 256
    """The largest number of waiting requests. Further requests are rejected with status 503."""
    queue_mb: Annotated[int, Meta(ge=1, le=1024)] = 16
    """The largest total size of the waiting inputs, in MB. Further requests are rejected with status 503, and a single
    request that is larger than this with 413.
    """
    remember: Annotated[int, Meta(ge=0, le=100_000)] = 1024
    """How many answers to requests with an id are cached, so that a repeated request is not computed again."""
    remember_mb: Annotated[int, Meta(ge=1, le=1024)] = 2
    """The largest total size of the cached answers, in MB. They take about four times as much memory."""
    remember_s: WaitSeconds = 300.0
    """How many seconds an answer stays cached."""
    run_mb: Annotated[int, Meta(ge=1, le=1 << 20)] = 256
    """The memory, in MB, for running a model whose inputs can have any size. A request that needs more fails with
    status 500. This memory is not reserved, so include it in `resources.memory_mb`. Beyond 64 MB, a run gets at
    most half of the memory that was free when the model was loaded.
    """
    shadow_budget: PositiveRatio = 0.2
    """During a rollout, the fraction of its time that a canary may spend on shadowed requests, or on its labelled
    examples. A node without requests works through its labelled examples at full speed.
    """
    agree_by: AgreeBy = "auto"
    """How a rollout decides whether two versions agree on the first output for an example. `class` compares the argmax,
    and `value` compares the values within `rtol` and `atol`. `auto` uses `class` if the model has named classes, and
    otherwise `value`. Two detectors are compared by their boxes, unless it is `value`.
    """
    rtol: Annotated[float, Meta(ge=0, le=1e6)] = 0.05
    """The relative tolerance. Two values agree if `abs(new - old) <= atol + rtol * abs(old)`."""
    atol: Annotated[float, Meta(ge=0, le=1e30)] = 1e-4
    """The absolute tolerance, in the unit of the output."""
    drift: Drift = Drift()
    """How each node learns what is normal in its requests, and notices drift."""
    sources: Annotated[tuple[Id, ...], Meta(max_length=MAX_SOURCES)] = ()
    """The cameras and sensors that feed the model, by their names under `sources` in the agents' configuration. Each
    node reads those of them that it has, and a node that has none does not join the job.
    """
    events: Id | None = None
    """The broker on which the answers for `sources` are published, by its name under `brokers` in the agents'
    configuration.
    """
    hold_s: Annotated[float, Meta(ge=0, le=86_400)] | None = None
    """Publish an event only when the class, whether there is an anomaly, or a detector's count of a class has changed
    for this many seconds. Short interruptions only delay the event. `null` publishes every answer.
    An alarm waits as long.
    """
    count_classes: Names = ()
    """The classes that a detector reports for `sources`. By default it reports all. Requests are not affected."""
    min_score: PositiveRatio | None = None
    """The score from which a detector's box counts for `sources`. `null` keeps the model's own, which requests always
    get.
    """
    alarm_classes: Names = ()
    """The classes that are not good. When one of `sources` shows one, that is an alarm, and so is the answer `unknown`.
    An anomaly is always an alarm.
    """

    @property
    def queue_bytes(self) -> int:
        return self.queue_mb << 20

    @property
    def request_bytes(self) -> int:
        return min(self.queue_bytes, MAX_TENSOR_BYTES)
