"""Declares the learning method FedPer (federated learning with personalisation layers; Arivazhagan et al. 2019,
Algorithms 1 and 2): nodes average the model's base, and each keeps its head.

This is federated averaging of the blocks (top-level parts of the model) that `layers` selects, except that the job
names the blocks that stay local instead of those that are shared. A Learner is not supported.
"""

from __future__ import annotations

from msgspec.structs import force_setattr, replace

from fog_common.errors import ConfigError
from fog_learning.core.method import ModelFacts
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.blocks import EXCLUDE_PREFIX, shared_blocks
from fog_learning.job.sections import BlockName, JobFile
from fog_learning.models import is_custom_model
from fog_learning.protocols.buffered.descriptor import with_asynchronous_variant
from fog_learning.protocols.star import descriptor as star
from fog_learning.protocols.star import personalised


class Plan(StarSettings, kw_only=True):
    """The keys of the job file's `method` section for FedPer."""

    head: tuple[BlockName, ...] = ()
    """The blocks that each node keeps for itself instead of averaging them. An empty list means the last block that has
    weights.
    """

    def __post_init__(self) -> None:
        # The prefix excludes a block from averaging. Without a name it excludes the last block that has weights.
        layers = [EXCLUDE_PREFIX + name for name in self.head or ("",)]
        if self.layers not in ([], layers):
            raise ValueError("layers: this method names the blocks that are not averaged; set head: [BLOCK, …]")
        force_setattr(self, "layers", layers)


def check(job: JobFile, plan: Plan) -> None:
    if is_custom_model(job.model) and not plan.head:
        raise ConfigError(
            "method.head: the order of the blocks of a custom module is not known here; "
            "name its last one, e.g. head: [classifier]"
        )
    personalised.check(job, plan)


def preflight(model: ModelFacts, plan: Plan) -> list[str]:
    """Return the reasons why this model cannot be trained with this head. Each node asks before the job starts."""
    if shared_blocks(plan.layers, model.weighted_blocks):
        return model.unknown_block_errors("head", plan.head)
    return [
        (
            f"method.head is the whole model {model.name} ({', '.join(model.weighted_blocks)}), "
            "so nodes would share nothing; choose a deeper model"
        )
    ]


SYNCHRONOUS = replace(
    personalised.PERSONALISED_STAR,
    name="fedper",
    title="FedPer: a shared base, and a head for each node",
    source="Arivazhagan et al. 2019, Algorithms 1 and 2",
    plan=Plan,
    check=check,
    preflight=preflight,
    shared=star.shared_layers,
    own=star.personalised_model_kind,  # whether the result also has a personalised model for each node
    summed="train",  # the computation that makes the updates, of which the server needs only the mean
    refuses={
        "learner": (
            "divides a model by its blocks, whereas a Learner does that itself under fedavg, "
            "by keeping its head in round.state"
        )
    },
).with_inferred_support()
METHOD = with_asynchronous_variant(SYNCHRONOUS)
