"""The keys of a job file's `method` section that all methods with a star topology (a server and trainers) share.

The docstrings of the fields are the user's reference for these keys. The methods that they cite are FedOpt (Reddi et
al. 2021), server momentum (Hsu et al. 2019) and FedProx (Li et al. 2020).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Literal

from fog_common.wire.types import RatioBelowOne, StrictStruct
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import BlockName, Count, NonNegative, Positive

START_LOSS: Final = "start_loss"
"""The metric of an update that gives the loss of its first batch, that is, of the round's model on the node's data."""
INITIAL_AUTO_STEPS: Final = 10
"""Local steps of the first round with `local_steps: auto`."""


class OptimizerSettings(StrictStruct, kw_only=True):
    """Keys of the `method` section that select a server optimiser."""

    server_optimizer: Literal["none", "momentum", "adam", "yogi"] = "none"
    """How the server applies the mean update (FedOpt). `none` takes the average as the new model. `momentum` (FedAvgM),
    `adam` (FedAdam) and `yogi` (FedYogi) treat the mean update as a gradient. Try `momentum` if the nodes' data
    differs.
    """
    server_lr: Positive = 1.0
    """The learning rate of `server_optimizer`. If it is left out, it is 0.01 for `adam` and `yogi`, and 1 - `beta1` for
    `momentum` in asynchronous rounds.
    """
    beta1: RatioBelowOne = 0.9
    """The momentum for `server_optimizer: momentum`, or the decay of the first moment for `adam` and `yogi`."""
    beta2: RatioBelowOne = 0.99
    """For `server_optimizer: adam` or `yogi`, the decay of the second moment."""
    eps: Positive = 1e-3
    """For `server_optimizer: adam` or `yogi`, the constant that is added to the square root of the second moment."""

    def idle_optimizer_keys(self) -> Iterator[IneffectiveKeys]:
        """Yield the keys that have no effect with the chosen server optimiser."""
        if self.server_optimizer == "none":
            yield IneffectiveKeys(
                "method",
                ("server_lr", "beta1", "beta2", "eps"),
                "only server_optimizer: momentum, adam or yogi reads it",
            )
        if self.server_optimizer == "momentum":
            yield IneffectiveKeys("method", ("beta2", "eps"), "only server_optimizer: adam or yogi reads it")


class StarSettings(OptimizerSettings, kw_only=True):
    """Keys of the `method` section."""

    local_steps: Count | Literal["auto"] = 10
    """The number of optimiser steps that each node takes in a round. With 1, federated averaging becomes FedSGD. When
    examples arrive during the job (`data.arrive`), time is divided into intervals of one step each, and this is the
    number of intervals in a round. With `auto`, the server of `fedavg` chooses the number for each round.
    """
    prox_mu: NonNegative = 0.0
    """The weight of FedProx's proximal term, which adds `prox_mu / 2` times the squared distance from the round's
    starting weights to the local loss. 0 turns it off. `network_aware` does not accept this key.
    """
    layers: list[BlockName] = []
    """For `fedavg` only, the blocks that are averaged. Each node keeps its own version of the other blocks. An empty
    list means all blocks.
    """

    @property
    def initial_local_steps(self) -> int:
        """The value of `local_steps` or, with `auto`, the steps of the first round."""
        return INITIAL_AUTO_STEPS if self.local_steps == "auto" else self.local_steps
