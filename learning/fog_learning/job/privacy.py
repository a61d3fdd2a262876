"""The job file's section `privacy`: consent to send raw training examples to other nodes, secure aggregation, and
differential privacy.

The docstrings of the fields are shown to users in the reference.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import force_setattr

from fog_common.privacy.budget import DEFAULT_DELTA, Delta, Epsilon
from fog_common.wire.data.consent import SharingScope
from fog_common.wire.types import StrictStruct

MIN_GROUP_SIZE: Final = 3
"""The fewest nodes in a secure sum. With only two, each could subtract its own update and learn the other's."""
MAX_GROUP_SIZE: Final = 32
MAX_MASKED_BUFFER: Final = 2.0**34
"""The largest change of a tensor that is not trained, such as a Strategy's sums, that fits under a mask."""


class SecureAggregation(StrictStruct):
    bound: Annotated[float, Meta(ge=1e-6, le=1e9)] = 16.0
    """The largest change of one weight in one round on one node. Larger changes are cut to it, counted as
    `train_cut_values` in the history, and reported among the job's problems. Updates are rounded to steps of `bound` /
    2³¹.
    """


class DifferentialPrivacy(StrictStruct):
    epsilon: Epsilon
    """The privacy loss ε that the whole job may cause on each node. A smaller value protects better and needs more
    noise.
    """
    delta: Delta = DEFAULT_DELTA
    """The δ of (ε, δ)-differential privacy. Choose it well below 1 / the number of protected rows or nodes."""
    clip: Annotated[float, Meta(gt=0, le=1e6)] = 1.0
    """The L2 norm to which each row's gradient is clipped, or with `unit: node` each node's update."""
    unit: Literal["row", "node"] = "row"
    """What is protected. With `row`, each node adds noise to its own gradients (DP-SGD) and trusts nobody. With `node`,
    the server adds noise to the mean of the updates (DP-FedAvg), which protects all rows of a node together, but not
    from the server.
    """
    classes: Annotated[tuple[str | int, ...], Meta(max_length=10_000)] = ()
    """With `data.local`, the names of all classes, in any order. They are required unless the labels are numbers from
    0, because a node may not tell which ones occur in its rows.
    """


class Privacy(StrictStruct):
    """What the job may reveal of the nodes' data."""

    share_samples: SharingScope = False
    """The nodes to which raw samples may be sent. `true` or `fleet` allows all nodes, `false` or `none` allows none,
    `site` allows those at the same site as the samples' owner, and a list allows the named nodes. Methods that send
    samples, such as `centralized`, need this consent. The policies of both nodes must allow the transfer as well.
    """
    secure_aggregation: bool | SecureAggregation | UnsetType = UNSET
    """With `true`, the nodes mask their updates, so that the server (method `fedavg`) or a cluster head (method
    `fog`) learns only their sum. It needs at least 3 nodes in a round or cluster. Give a section instead to set
    `bound`.
    """
    dp: DifferentialPrivacy | UnsetType = UNSET
    """Trains with differential privacy, which limits what the model reveals about any one row or node."""
    secret_seeds: bool | UnsetType = UNSET
    """Set this to `true` if your own Learner or Strategy adds noise for privacy. Its random numbers then come from a
    secret of the node, because anyone who knows the job's `seed` could subtract the noise. The job is then not
    repeatable. Noise from Opacus or from Flower's privacy modules gets secret seeds even without this setting.
    """

    def __post_init__(self) -> None:
        if self.share_samples in ("fleet", "none"):
            force_setattr(self, "share_samples", self.share_samples == "fleet")
        if self.secure_aggregation is False:  # `false` and no key are the same job
            force_setattr(self, "secure_aggregation", UNSET)
        if self.secret_seeds is False:
            force_setattr(self, "secret_seeds", UNSET)

    @property
    def secure(self) -> SecureAggregation | None:
        """The key `secure_aggregation`, whichever way it is written."""
        if self.secure_aggregation is True:
            return SecureAggregation()
        return self.secure_aggregation or None

    @property
    def per_row_dp(self) -> DifferentialPrivacy | None:
        return self.dp if self.dp and self.dp.unit == "row" else None

    @property
    def per_node_dp(self) -> DifferentialPrivacy | None:
        return self.dp if self.dp and self.dp.unit == "node" else None

    @property
    def is_enabled(self) -> bool:
        return bool(self.secure or self.dp)

    @property
    def forbids_repeated_rounds(self) -> bool:
        """Whether closing a round a second time would reveal something, so that after a crash no node may resume
        from a state that is older than what it has sent.
        """
        return bool(self.secure or self.per_node_dp)
