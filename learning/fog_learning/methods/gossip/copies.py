"""The section `compression` as gossip reads it."""

from __future__ import annotations

from fog_common.errors import ConfigError
from fog_learning.job.checks import refuse_idle
from fog_learning.job.scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.methods.gossip.messages import Plan
from fog_learning.protocols.tree.public import PublicCopies, usual_step


def _scheme(job: JobFile) -> Scheme | None:
    return None if job.compression is None or job.compression.up == "none" else job.compression.up_scheme


def public_copies(job: JobFile, plan: Plan, slot: int) -> PublicCopies | None:
    """Those of a new peer; None without compression."""
    if (scheme := _scheme(job)) is None:
        return None
    step = plan.consensus_step or usual_step(scheme)
    assert step is not None
    return PublicCopies(scheme, step, seed=slot << 32)


def check_copies(job: JobFile, plan: Plan) -> None:
    """ConfigError for keys that do not work with public copies, or only with them."""
    if job.compression is not None:
        if job.compression.up in ("auto", "sign"):
            raise ConfigError(f"compression.up: gossip has no root, which {job.compression.up} needs; name a codec, e.g. {{ternary: 0.05}}")
        refuse_idle(job.compression, "compression", ("down", "step"), "the peers of gossip use `up` for everything that they exchange")
        refuse_idle(job.compression, "compression", ("feedback",), "gossip always uses error feedback")
    if (scheme := _scheme(job)) is None:
        refuse_idle(plan, "method", ("consensus_step",), "only compressed exchanges use it")
        return
    if scheme.codec == "tcs":
        raise ConfigError("compression.up: tcs needs a change that all nodes know, and gossip has none; use {ternary: FRACTION}")
    if scheme.stochastic and scheme.amount < 4:
        raise ConfigError(
            "compression.up: stochastic rounding below 4 bits makes the neighbours' copies of a model drift away from it; set rounding: nearest"
        )
    if plan.consensus_step is None and usual_step(scheme) is None:
        raise ConfigError(
            f"method.consensus_step is missing: with {scheme.codec} set it to about the fraction of the values that are sent, e.g. 0.05"
        )
    refuse_idle(plan, "method", ("tracking",), "the corrections need exact exchanges, but this job has compression")
    if job.averaging.rule == "clipped":
        raise ConfigError("aggregation: clipped measures a neighbour's whole model, which compression does not send; remove one of the two")
