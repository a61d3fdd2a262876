"""Centralised training, the baseline for the other methods: the samples are uploaded once, and one node trains.

The node that trains is the center. The sources are the nodes with data. The job file must consent with `privacy:
{share_samples: true}`, which the source checks again. Every step takes each slot's batch for that step, as split
learning (`fcddt`) and `fedavg` with `local_steps: 1` do, so all three see the same rows at the same step.

| op | runs on | inputs | params in  | outputs | metrics out |
|---|---|---|---|---|---|
| samples | source | | slot | samples | examples |
| init | center | | layers ('') | weights | bytes |
| train_union| center | weights, opt?, samples{slot} ...| round, steps | weights, opt | loss, examples |
| evaluate | center | weights | round | | metrics, loss, examples |

`?` marks an optional input, `opt` is the optimiser state, and "metrics" are those of the job's loss, such as accuracy.
An empty `layers` asks for the whole model. With federated evaluation, the sources keep their held-out rows and run
`evaluate_local` on them.

The sources are trusted: false rows or non-finite values from one of them spoil the model or end the job. Each source
can send only for its own slot.

A round is `round_steps` steps. At its end the center saves a checkpoint, in which the samples are stored only once,
and evaluates. A source that joins later is asked at once, and its samples count from the next round on. The samples
of a source that leaves are kept.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, Role, round_log_of
from fog_learning.core.op import steps_from_params
from fog_learning.core.op_table import op_from_function, ops_named
from fog_learning.job.sections import JobFile
from fog_learning.methods.centralized.center import Center, SampleSource
from fog_learning.methods.centralized.costs import requirements, traffic
from fog_learning.methods.centralized.messages import Plan, Samples, SamplesRequest, SamplesUnavailable
from fog_learning.protocols.evaluator.remote import EvaluationRequest, EvaluationResult


def build(job: JobFile, plan: Plan, peer: Peer) -> Machine:
    """Return the state machine of the task `peer`."""
    if peer.role == "center":
        return Center(plan=plan, round_log=round_log_of(job))
    return SampleSource(slot=peer.slot)


def check(job: JobFile, plan: Struct) -> None:
    if job.privacy.share_samples is not True:
        raise ConfigError(
            "privacy.share_samples: centralized sends the nodes' samples away; that needs `privacy: "
            "{share_samples: true}`"
        )


SAMPLES_OP = op_from_function("methods.centralized.ops:samples", "other", dry_run="try_samples")
TRAIN_OP = op_from_function(
    "methods.centralized.ops:train_union",
    "train",
    # A training step costs three forward passes, and `workload.batch` is the FLOPs of one batch's forward pass.
    flops=lambda workload, params: 3.0 * workload.batch * workload.slots * steps_from_params(params),
    steps=steps_from_params,
)
METHOD = Method(
    name="centralized",
    title="Centralised training on all nodes' samples, as a baseline",
    # The paper that this method comes from. CC is its name for this baseline.
    source="Qian and Barzegaran 2021 (the paper of decomposed training), section 5: CC",
    plan=Plan,
    roles=(
        Role("source", SampleSource, bound="slot", talks_to=("center",)),
        Role("center", Center, bound="free", stateful=True, insight=True, talks_to=("source",), casts_to=("source",)),
    ),
    messages=(SamplesRequest, Samples, SamplesUnavailable, EvaluationRequest, EvaluationResult),
    ops=(SAMPLES_OP, *ops_named("init"), TRAIN_OP, *ops_named("evaluate", "evaluate_local")),
    root="center",
    build=build,
    sections=("data", "train", "evaluation"),
    headline=(EVALUATION_METRICS, LOSS),
    check=check,
    demands=requirements,
    traffic=traffic,
    refuses={
        "learner": "trains on the samples of all nodes in one place, and a Learner never hands out its samples",
        **dict.fromkeys(
            ("server_optimizer", "strategy", "robust_rule"),
            "trains one model in one place, so there are no updates to combine",
        ),
        **dict.fromkeys(("sampling", "asynchrony"), "collects the samples once, and no node takes part in its rounds"),
        "compression": "sends samples, which are no change of a common model that a codec could encode",
    },
).with_inferred_support()
