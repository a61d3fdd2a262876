"""How neighbours exchange shares: whole, or compressed (CHOCO-Gossip; Koloskova, Stich and Jaggi 2019, in their form that keeps three vectors). Pure.

A node's public copy x̂_i is the sum of all changes q_i that it has sent. A turn is

    q_i = C(x_i - x̂_i)      x̂_i += q_i      s_i += sum_j W_ij (q_j - q_i)      x_i += step s_i

so that s_i = sum_j W_ij (x̂_j - x̂_i). Both ends of a link add the same q, and so the weighted sum of all x stays, whatever C leaves out.
The copies hold for one set of links. They begin at a model that all nodes have, or at zero with an uncompressed q.

| op          | inputs                              | numbers in                     | outputs                   | numbers out |
|-------------|-------------------------------------|--------------------------------|---------------------------|-------------|
| public_pair | weights, before, public?            | gain, scheme, seed             | value, sent, public       |             |
| public_mix  | value, sent, public, pull?, from0 … | w0 …, step, scheme, next, seed | value, sent, public, pull | bad         |

public: x̂_i; pull: s_i; sent: the coded q_i; next: the scheme of the following turn, '' after the last.
"""

from __future__ import annotations

from typing import ClassVar, Final

from msgspec import Struct, field

from fog_common.runtime.machine import Handle, OpCompleted, OpParams, Ref, RunOp, Tag
from fog_learning.job.compression_scheme import Scheme


def default_consensus_step(scheme: Scheme) -> float | None:
    """A consensus step near the fastest one that was measured; None if that depends on the shapes of the model.

    The steps were measured on random vectors of 1 000 values, on a ring of 6 and a full graph of 4. With a sparse codec, four times the step left
    the peers far apart.
    """
    match scheme.codec:
        case "topk" | "ternary":
            return min(0.5, 2 * scheme.amount)
        case "quantize" if scheme.amount < 4:
            return 0.5
        case "quantize" | "float16":
            return 1.0
    return None


class ShareChannel(Struct):
    """How a node's shares travel to its neighbours: whole. Its docstrings describe the interface."""

    first_op: ClassVar[str] = "init"
    """Makes the first model."""
    is_stateless: ClassVar[bool] = True
    """A share does not depend on earlier ones, so it still serves after `restart`."""

    def restart(self, common_model: Ref | None = None) -> None:
        """Begin again with other links. shared: a model that all nodes have."""

    def pair_op(self, refs: dict[str, Ref], tag: Tag, params: OpParams, output_handles: dict[str, Handle]) -> RunOp:
        """Return the op that makes the first share of an epoch; the arguments are those of the op `pair_op`."""
        return RunOp("pair", refs, tag, params, output_handles)

    def mix_op(
        self,
        refs: dict[str, Ref],
        tag: Tag,
        params: OpParams,
        output_handles: dict[str, Handle],
        is_last_iteration: bool,
    ) -> RunOp:
        """Return the op that takes a turn's shares and makes the next one; the arguments are those of the op `mix_op`."""
        return RunOp("mix", refs, tag, params, output_handles)

    def on_op_completed(self, event: OpCompleted) -> None:
        """Take the outputs of such an op that counts."""


PLAIN_SHARE_CHANNEL: Final = ShareChannel()


class PublicCopies(ShareChannel):
    """Sends coded changes of the node's public copy."""

    first_op: ClassVar[str] = "first_reference"
    is_stateless: ClassVar[bool] = False

    scheme: Scheme
    consensus_step: float = field(name="step")
    """The consensus step, up to 1."""
    seed: int
    """Of the next code."""
    public_copy: Ref | None = field(default=None, name="public")
    """x̂_i; None: zero."""
    disagreement: Ref | None = field(default=None, name="pull")
    """s_i; None: zero."""
    is_uncompressed: bool = field(default=False, name="whole")
    """The changes of the present turn are uncompressed."""

    def restart(self, common_model: Ref | None = None) -> None:
        self.public_copy, self.disagreement, self.is_uncompressed = common_model, None, False

    def pair_op(self, refs: dict[str, Ref], tag: Tag, params: OpParams, output_handles: dict[str, Handle]) -> RunOp:
        self.is_uncompressed = self.public_copy is None
        return RunOp(
            "public_pair",
            refs | self._state_refs(),
            tag,
            params | {"scheme": self._current_scheme(), "seed": self.seed},
            output_handles,
        )

    def mix_op(
        self,
        refs: dict[str, Ref],
        tag: Tag,
        params: OpParams,
        output_handles: dict[str, Handle],
        is_last_iteration: bool,
    ) -> RunOp:
        params = params | {
            "step": self.consensus_step,
            "scheme": self._current_scheme(),
            "next": "" if is_last_iteration else str(self.scheme),
            "seed": self.seed,
        }
        return RunOp("public_mix", refs | self._state_refs(), tag, params, output_handles)

    def on_op_completed(self, event: OpCompleted) -> None:
        self.public_copy, self.seed = event.refs["public"], self.seed + 1
        if "pull" in event.refs:
            self.disagreement, self.is_uncompressed = event.refs["pull"], False

    def _current_scheme(self) -> str:
        return str(Scheme() if self.is_uncompressed else self.scheme)

    def _state_refs(self) -> dict[str, Ref]:
        return {
            name: ref for name, ref in (("public", self.public_copy), ("pull", self.disagreement)) if ref is not None
        }
