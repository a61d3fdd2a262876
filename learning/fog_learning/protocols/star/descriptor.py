"""The protocol of the star, in which one server averages its trainers' models (FedAvg, McMahan et al. 2017).

`local_steps: 1` gives FedSGD, and `prox_mu` > 0 gives FedProx (Li et al. 2020). A `server_optimizer` of momentum, adam
or yogi gives FedOpt (Reddi et al. 2021), which treats the difference between the mean and the old weights as a
gradient. `layers` averages only the named blocks of the model and leaves the others to each trainer, as generalised
federated learning does (gFL, in Malandrino and Chiasserini 2021).

The server and the trainers are state machines. They request ops by these names (see `fog_learning.core.op_table`). A
question mark means optional.

| op             | inputs        | params                                     | outputs       | metrics                |
|----------------|---------------|--------------------------------------------|---------------|------------------------|
| init           | first?        | layers                                     | weights       | bytes                  |
| train          | weights, own? | round, slot, steps, prox_mu, layers, gain? | weights, own? | examples, loss, norm?… |
| evaluate_local | weights, own? | slot, layers                               |               | examples, loss, …      |
| evaluate       | weights       | round                                      |               | examples, loss, …      |

`weights` is a mapping of tensors, and `own` is the trainer's local state. `gain` scales the trainer's update under
importance sampling. `layers` is a comma-separated string, which is empty for all blocks. If it names some, `weights`
holds only those and `own` holds the rest. Without `own`, the rest starts as `init` would create it for the full model.
An evaluation also returns the metrics that go with the job's loss, such as accuracy, and `norm` is the norm of the
update. `strategies.commands` lists the ops that aggregate the updates.

With a Learner, `own` is its `round.state`, `loss` is optional, and `train` may report further metrics
(`rounds.train_metrics`). A server that does not evaluate has no Learner, and gets `first`, the initial weights, from a
trainer (`rounds.first_weights`).

An update must match the server's weights in names, shapes and dtypes, hold finite values, and claim no more examples
than its node declared before the job began. Any other is refused, and after `aggregation.strikes` refusals the node is
excluded from the job.

An update is identified by its round and the slots that it was trained on. It can only count if no earlier
update of its round holds any of its slots. Then:

- An update of the open round is weighted by its n examples, if it was trained from that round's weights. Its `branch`,
  a hash of the history of its starting weights, shows that.
- An update of a round that is not open yet was requested before the server crashed. It waits for that round.
- With `late: accept`, an update that is s <= `late_rounds` rounds late counts in the open or the next round, with the
  weight n (1 + s)^-staleness. It never counts towards the quorum.
- All other updates are dropped, and counted in a metric.

Some options change which trainers are called, that is, asked for an update:

- With `participation`, only the chosen trainers are called, and only their updates count.
- A trainer whose updates never count is left out of the rounds (`rounds.slow_members`).
- With `participation.grants`, a shared radio link may silence chosen trainers, and may corrupt updates
  (`rounds.link_grants`). If all updates are corrupted or no node may send, the round closes with unchanged weights.
- With `adaptation`, a call after the last round makes each trainer fine-tune the model on its own data and evaluate it
  (`evaluate_adapted`), once for each configured number of steps. Held-out trainers, which never train, take part in
  that call only.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec import UNSET, UnsetType

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.method import ModelFacts, PersonalisationKind, Role, Section, round_log_of
from fog_learning.core.op_table import ops_named
from fog_learning.core.round_settings import StarSettings
from fog_learning.features.strategy import check_server_step
from fog_learning.features.train_options import ineffective_keys_of_one_step
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import JobFile
from fog_learning.protocols.evaluator import descriptor as evaluator
from fog_learning.protocols.evaluator.descriptor import Evaluator
from fog_learning.protocols.evaluator.remote import EVALUATOR, RemoteEvaluation
from fog_learning.protocols.rounds.contributions import ContributionEstimator
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest
from fog_learning.protocols.rounds.local_steps import StepChooser
from fog_learning.protocols.rounds.quorum_and_deadline import RoundClosingPolicy
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.secure.channel import SecureClientChannel, SecureServerChannel
from fog_learning.protocols.star.messages import (
    CatchUp,
    CatchUpRequest,
    CodedCall,
    CodedUpdate,
    NoUpdate,
    RoundCall,
    Update,
)
from fog_learning.protocols.star.participants import HeldOutTrainers, TrainerPool
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.server_channel import CompressedStarServerChannel
from fog_learning.protocols.star.trainer import Trainer, TrainerOps
from fog_learning.protocols.star.trainer_channel import CompressedTrainerChannel

MESSAGES: Final = (RoundCall, Update, NoUpdate, *evaluator.MESSAGES)
COMPRESSION_MESSAGES: Final = (CodedCall, CodedUpdate, CatchUpRequest, CatchUp)

SERVER: Final = Role(
    "server", Server, bound="free", light=True, stateful=True, talks_to=("trainer", EVALUATOR), casts_to=("trainer",)
)
SECTIONS: Final[tuple[Section, ...]] = (
    "data",
    "train",
    "participation",
    "rounds",
    "stragglers",
    "aggregation",
    "evaluation",
    "compression",
    "adaptation",
)
OPS: Final = ops_named(
    "init",
    "train",
    "evaluate",
    "evaluate_local",
    "evaluate_adapted",
    "accumulate",
    "accumulate_all",
    "vet",  # checks an update without adding it to a sum
    "mean",
    "combine",
    "server_opt",
    "aggregate",
    "grant",  # asks the radio link which trainers may send
    "value_updates",  # estimates the Shapley value of each update
)


def build(job: JobFile, plan: StarSettings, peer: Peer, ops: TrainerOps | UnsetType = UNSET) -> Machine:
    """Build the state machine of `peer`, which is the server, a trainer, or a separate evaluator.

    Args:
        ops: The trainer's ops, in place of `train` and `evaluate_local`. Here and below, UNSET marks an unused option.
    """
    plan = StarSettings(**{name: getattr(plan, name) for name in StarSettings.__struct_fields__})
    if peer.role == EVALUATOR:
        return Evaluator()
    if peer.role == "server":
        aggregation = job.root_aggregation
        trainers = TrainerPool(
            ClientSampler.from_job(job), held_out=HeldOutTrainers(job.held_out) if job.held_out else UNSET
        )
        return Server(
            plan=plan,
            round_log=round_log_of(job),
            closing_policy=RoundClosingPolicy(job.stragglers),
            aggregation=aggregation,
            strikes=StrikeCounter(aggregation.strikes),
            trainers=trainers,
            remote_evaluation=RemoteEvaluation.from_job(job, peer),
            compressed=CompressedStarServerChannel.from_job(job, plan.initial_local_steps),
            secure=SecureServerChannel.from_job(job),
            adaptation=job.adaptation or UNSET,
            loss_is_optional=True if job.learner or job.privacy.dp or job.fits_from_sums else UNSET,
            first_weights=FirstWeightsRequest.from_job(job),
            custom_strategy=True if job.has_strategy else UNSET,
            step_chooser=StepChooser.from_job(job),
            contributions=ContributionEstimator.from_job(job),
        )
    return Trainer(
        plan=plan,
        slot=peer.slot,
        late_policy=job.stragglers.late,
        late_rounds=job.stragglers.late_rounds,
        compressed=CompressedTrainerChannel.from_job(job, peer.slot),
        secure=SecureClientChannel.from_job(job, peer.slot),
        ops=ops,
        adaptation=job.adaptation or UNSET,
    )


def check(job: JobFile, plan: StarSettings) -> None:
    if plan.layers and job.evaluation.where == "central":
        raise ConfigError(
            "method.layers gives each node a personalised model: "
            "evaluation.where must be federated or none, got central"
        )
    check_server_step(job, plan)


def idle(job: JobFile, plan: StarSettings) -> Iterator[IneffectiveKeys]:
    """Yield the job keys that have no effect, for a star whose trainers only take the steps of `train`."""
    yield from plan.idle_optimizer_keys()
    yield from ineffective_keys_of_one_step(job, plan.initial_local_steps)


def preflight(model: ModelFacts, plan: StarSettings) -> list[str]:
    """Return, before the job starts, an error for each name in `layers` that is not a block of the model."""
    return model.unknown_block_errors("layers", plan.layers)


def shared_layers(plan: StarSettings) -> list[str]:
    return plan.layers


def personalised_model_kind(plan: StarSettings) -> PersonalisationKind:
    """Return "held" if each trainer keeps some blocks to itself, and otherwise "none"."""
    return "held" if shared_layers(plan) else "none"
