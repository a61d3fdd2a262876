"""Serving: each chosen node answers requests with a model of the registry, until the job is stopped (ADR 29, ADR 32, ADR 33).

Tasks save nothing. An entry talks to no other task, unless the model is cut: then segments compute its later blocks. Messages and ops are
those of fog_learning.inference.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.inference.cutting import AUTO
from fog_learning.inference.messages import MESSAGES
from fog_learning.inference.ops import INFERENCE_OPS
from fog_learning.inference.passing import PASSED
from fog_learning.job.sections import JobFile
from fog_learning.methods.base import Method, Role, no_rounds
from fog_learning.methods.serve.entry import EntryTask
from fog_learning.methods.serve.plan import Plan
from fog_learning.methods.serve.prober import Prober
from fog_learning.methods.serve.segment import HelperTask
from fog_learning.methods.serve.split_entry import SplitEntry

PROBED_AFTER: Final = 5
"""Requests of an entry between two measurements of a link, at least."""


def build(job: JobFile, plan: Struct, peer: Peer) -> Machine:
    assert isinstance(plan, Plan)
    if not plan.by_blocks:
        return EntryTask(plan=plan)
    timed = job.placement is None or job.placement.objective not in ("bytes", "energy")  # measuring again would only add to these two
    every_s = plan.probe_s if plan.cut == AUTO and timed else 0.0
    if peer.slot < 0:
        return HelperTask(plan=plan, name=peer.task, prober=Prober(every_s))
    return SplitEntry(plan=plan, prober=Prober(every_s, PROBED_AFTER), flight=(peer.since % 4096 << 8 | peer.incarnation % 256) << 32)


def check(job: JobFile, plan: Struct) -> None:
    assert isinstance(plan, Plan)
    plan.check()
    if job.placement is not None and not plan.is_cut:
        raise ConfigError(
            "placement: it chooses the helpers of a split model, but this job has no cut; set `method.cut: auto`, or remove the section"
        )


METHOD = Method(
    name="serve",
    title="Serve a trained model on the nodes, whole or split between them",
    source="Open Inference Protocol, version 2; Neurosurgeon (Kang et al. 2017); BranchyNet (Teerapittayanon et al. 2016)",
    plan=Plan,
    roles=(
        Role("entry", EntryTask, bound="slot", talks_to=("segment",), light=True),
        Role("segment", HelperTask, bound="free", count=0, talks_to=("entry", "segment"), insight=True, light=True),
    ),
    messages=(*MESSAGES, *PASSED),
    ops=INFERENCE_OPS,
    root="entry",
    build=build,
    check=check,
    rounds=no_rounds,
    gives_model=False,
    serves=True,
)
