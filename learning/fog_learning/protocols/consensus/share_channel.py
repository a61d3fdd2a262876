"""How neighbours exchange their values (*shares*) in a consensus: uncompressed, or compressed by CHOCO-Gossip.

A channel decides what is sent. It holds only refs to tensors, and returns requests to run ops: one that makes the
node's first share (`pair`), and one for each iteration (`mix`).

CHOCO-Gossip (Koloskova, Stich and Jaggi 2019) is used in the form that keeps three vectors. A node's *public copy* x̂_i
is the sum of all changes q_i that it has sent. With the compressor C and the mixing weights W, one iteration is

    q_i = C(x_i - x̂_i)      x̂_i += q_i      s_i += sum_j W_ij (q_j - q_i)      x_i += step s_i

so that the *disagreement* s_i equals sum_j W_ij (x̂_j - x̂_i). Both ends of a link add the same q, so the weighted sum
of all x is preserved, whatever C leaves out. The copies are valid for one set of links. They start at a model that all
nodes have, or at zero with an uncompressed first q.

| op          | inputs                              | params                         | outputs                   |
|-------------|-------------------------------------|--------------------------------|---------------------------|
| public_pair | weights, before, public?            | gain, scheme, seed             | value, sent, public       |
| public_mix  | value, sent, public, pull?, from0 … | w0 …, step, scheme, next, seed | value, sent, public, pull |

`value` is x_i, `public` is x̂_i, `pull` is s_i, and `sent` is the encoded q_i. `from0 …` are the neighbours' q_j, and
`w0 …` their W_ij. A `scheme` is a codec with its parameter. `next` is the scheme of the following iteration, and is
empty after the last. x_i starts at `before` + `gain` (`weights` - `before`), from the models before and after local
training, so `gain` scales the change that training made. `?` marks an optional input.
"""

from __future__ import annotations

from typing import ClassVar, Final

from msgspec import Struct, field

from fog_common.runtime.machine import Handle, OpCompleted, OpParams, Ref, RunOp, Tag
from fog_learning.job.compression_scheme import Scheme
from fog_learning.protocols.rounds.op_inputs import present_refs


def default_consensus_step(scheme: Scheme) -> float | None:
    """Return a consensus step size near the fastest one measured, or None if that depends on the model's shapes.

    The steps were measured on random vectors of 1 000 values, on a ring of 6 and a full graph of 4. With a sparse
    codec, four times the step left the peers far apart. `scheme.amount` is the fraction of the values that a sparse
    codec sends, or the number of bits of `quantize`.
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
    """The channel that sends a node's shares uncompressed. Its docstrings describe the interface."""

    first_op: ClassVar[str] = "init"
    """The op that creates the initial model."""
    is_stateless: ClassVar[bool] = True
    """Whether a share is independent of earlier ones, so that it is still valid after `restart`."""

    def restart(self, common_model: Ref | None = None) -> None:
        """Start again with a new set of links. `common_model` is a model that all nodes have, if there is one."""

    def pair_op(self, refs: dict[str, Ref], tag: Tag, params: OpParams, output_handles: dict[str, Handle]) -> RunOp:
        """Return the op that makes the first share of a consensus.

        `refs` are its input tensors and `params` its scalars. `tag` comes back with its result, and `output_handles`
        are the in-process names under which its outputs are stored.
        """
        return RunOp("pair", refs, tag, params, output_handles)

    def mix_op(
        self,
        refs: dict[str, Ref],
        tag: Tag,
        params: OpParams,
        output_handles: dict[str, Handle],
        is_last_iteration: bool,
    ) -> RunOp:
        """Return the op that mixes an iteration's shares and makes the next. The arguments are as in `pair_op`."""
        return RunOp("mix", refs, tag, params, output_handles)

    def on_op_completed(self, event: OpCompleted) -> None:
        """Store the outputs of a `pair_op` or `mix_op` whose result is used."""


PLAIN_SHARE_CHANNEL: Final = ShareChannel()


class PublicCopies(ShareChannel):
    """The channel that sends compressed changes of the node's public copy."""

    first_op: ClassVar[str] = "first_reference"  # like `init`, but also returns the digest of the model
    is_stateless: ClassVar[bool] = False

    scheme: Scheme
    consensus_step: float = field(name="step")
    """The step size of the consensus, which is at most 1."""
    seed: int
    public_copy: Ref | None = field(default=None, name="public")
    """x̂_i, where None stands for zero."""
    disagreement: Ref | None = field(default=None, name="pull")
    """s_i, where None stands for zero."""
    is_uncompressed: bool = field(default=False, name="whole")
    """Whether the changes of the current iteration are sent uncompressed."""

    def restart(self, common_model: Ref | None = None) -> None:
        self.public_copy = common_model
        self.disagreement = None
        self.is_uncompressed = False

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
        self.public_copy = event.refs["public"]
        self.seed += 1
        if "pull" in event.refs:
            self.disagreement = event.refs["pull"]
            self.is_uncompressed = False

    def _current_scheme(self) -> str:
        return str(Scheme() if self.is_uncompressed else self.scheme)  # the default Scheme does not compress

    def _state_refs(self) -> dict[str, Ref]:
        return present_refs(public=self.public_copy, pull=self.disagreement)
