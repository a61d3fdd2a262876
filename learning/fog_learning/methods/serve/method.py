"""Defines the job type `serve`, in which nodes answer requests with a registered model until the job is stopped.

Each chosen node runs an *entry* task, which receives the requests. If the model is *cut* into blocks (groups of
layers), *helper* tasks on other nodes compute the later blocks. Their role is named "segment". Otherwise an entry talks
to no other task. No task writes checkpoints.

This module checks the job's settings and builds each task's state machine. The messages and ops are defined in
fog_learning.serving.inference. See ADR 29, ADR 32 and ADR 33.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.method import Method, Role, no_rounds
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import JobFile
from fog_learning.methods.serve.entry import EntryTask
from fog_learning.methods.serve.plan import Plan
from fog_learning.methods.serve.prober import LinkProber
from fog_learning.methods.serve.segment import HelperTask
from fog_learning.methods.serve.split_entry import SplitEntryTask
from fog_learning.serving.inference.messages import MESSAGES
from fog_learning.serving.inference.op_table import INFERENCE_OPS
from fog_learning.serving.inference.split_messages import SPLIT_MESSAGES
from fog_learning.serving.inference.split_settings import AUTO

MIN_REQUESTS_PER_PROBE: Final = 5
"""How many requests an entry must have served before it measures a link again."""


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    """Create the state machine for the task that `peer` describes. Its `slot` numbers the entries; helpers have -1."""
    if not plan.runs_by_blocks:  # the model is neither cut nor has early exits, so it runs in one piece
        return EntryTask(plan=plan)
    probe_interval_s = plan.probe_s if plan.cut == AUTO and _optimises_for_time(job) else 0.0
    if peer.slot < 0:
        return HelperTask(plan=plan, name=peer.task, prober=LinkProber(probe_interval_s))
    # Each instance of an entry has its own range of batch ids. `since` changes when the task is placed anew, and
    # `incarnation` when its process restarts. Their low 12 and 8 bits go above the 32 bits that count the batches.
    instance_id = (peer.since % 4096) << 8 | peer.incarnation % 256
    return SplitEntryTask(
        plan=plan,
        prober=LinkProber(probe_interval_s, MIN_REQUESTS_PER_PROBE),
        last_batch_id=instance_id << 32,
    )


def _optimises_for_time(job: JobFile) -> bool:
    """Whether placement aims at time. If it aims at bytes or energy, measuring links again would only cost both."""
    return job.placement is None or job.placement.objective not in ("bytes", "energy")


def check(job: JobFile, plan: Plan) -> None:
    plan.check()
    if plan.events and not plan.sources:
        raise ConfigError("method.events: events are the answers for a source; name one in `method.sources` (--source)")
    key = next((key for key in ("count_classes", "min_score", "alarm_classes") if getattr(plan, key)), None)
    if key and not plan.sources:
        raise ConfigError(f"method.{key}: it applies to what a source shows; name one in `method.sources` (--source)")
    if job.placement is not None and not plan.is_cut:
        raise ConfigError(
            "placement: it chooses the helpers of a split model, but this job has no cut; set `method.cut: "
            "auto`, or remove the section"
        )


def ineffective_keys(job: JobFile, plan: Plan) -> Iterator[IneffectiveKeys]:
    """Yield the keys that have no effect in this job, each group with the reason."""
    if not plan.is_cut:
        yield IneffectiveKeys(
            "method",
            ("helpers", "fallback", "probe_s", "low_battery"),
            "each node runs the whole model",
            "set cut: auto",
        )
    elif plan.cut != AUTO:
        yield IneffectiveKeys("method", ("probe_s",), "links are measured only with cut: auto")
    elif not _optimises_for_time(job):
        yield IneffectiveKeys(
            "method", ("probe_s",), "links are not measured for a placement.objective of bytes or energy"
        )
    if plan.exit_blocks == ():
        yield IneffectiveKeys("method", ("exit_loss",), "no exit is enabled", "set exits: all")
    if not plan.remember:
        yield IneffectiveKeys("method", ("remember_mb", "remember_s"), "with remember: 0 no answer is cached")
    if not plan.sources:
        yield IneffectiveKeys("method", ("hold_s",), "no source is read", "name one in sources")
    if plan.max_batch == 1:
        yield IneffectiveKeys(
            "method", ("batch_wait_s",), "with max_batch: 1 every batch is full at once", "raise max_batch"
        )


METHOD = Method(
    name="serve",
    title="Serve a trained model on the nodes, whole or split between them",
    source=(
        "Open Inference Protocol, version 2; Neurosurgeon (Kang et al. 2017); BranchyNet (Teerapittayanon et al. 2016)"
    ),
    plan=Plan,
    roles=(
        Role("entry", EntryTask, bound="slot", talks_to=("segment",), light=True),
        Role("segment", HelperTask, bound="free", count=0, talks_to=("entry", "segment"), insight=True, light=True),
    ),
    messages=(*MESSAGES, *SPLIT_MESSAGES),
    ops=INFERENCE_OPS,
    root="entry",
    build=build,
    check=check,
    idle=ineffective_keys,
    rounds=no_rounds,
    gives_model=False,  # the job has no trained model as its result
    serves=True,
)
