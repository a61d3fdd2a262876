"""Serving: each chosen node answers requests with a model of the registry, until the job is stopped (ADR 29, ADR 32).

Tasks talk to no other task and save nothing. Their messages and ops are those of fog_learning.inference.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.runtime.machine import Machine, Peer
from fog_learning.inference.messages import MESSAGES
from fog_learning.inference.ops import INFERENCE_OPS
from fog_learning.job.sections import JobFile
from fog_learning.methods.base import Method, Role, no_rounds
from fog_learning.methods.serve.entry import EntryTask
from fog_learning.methods.serve.plan import Plan


def build(job: JobFile, plan: Struct, peer: Peer) -> Machine:
    assert isinstance(plan, Plan)
    return EntryTask(plan=plan)


METHOD = Method(
    name="serve",
    title="Answers of a trained model on the nodes",
    source="Open Inference Protocol, version 2",
    plan=Plan,
    roles=(Role("entry", EntryTask, bound="slot", light=True),),
    messages=MESSAGES,
    ops=INFERENCE_OPS,
    root="entry",
    build=build,
    rounds=no_rounds,
    gives_model=False,
    serves=True,
)
