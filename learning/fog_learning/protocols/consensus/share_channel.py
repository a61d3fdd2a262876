"""How neighbours compress the values (*shares*) that they exchange in a consensus, by CHOCO-Gossip.

`PublicCopies` holds only refs to tensors. It replaces the two ops of a plain consensus: the one that makes the node's
first share (`pair`), and that of each iteration (`mix`).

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

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import OpCompleted, OpParams, Ref, RunOp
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


class PublicCopies(Struct):
    """The channel that sends compressed changes of the node's public copy."""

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
        """Start again with a new set of links. `common_model` is a model that all nodes have, if there is one."""
        self.public_copy = common_model
        self.disagreement = None
        self.is_uncompressed = False

    def pair_op(self, plain_op: RunOp) -> RunOp:
        self.is_uncompressed = self.public_copy is None
        return self._public_form(plain_op, {})

    def mix_op(self, plain_op: RunOp, is_last_iteration: bool) -> RunOp:
        next_scheme = "" if is_last_iteration else str(self.scheme)
        return self._public_form(plain_op, {"step": self.consensus_step, "next": next_scheme})

    def on_op_completed(self, event: OpCompleted) -> None:
        """Store the outputs of a `pair_op` or `mix_op` whose result is used."""
        self.public_copy = event.refs["public"]
        self.seed += 1
        if "pull" in event.refs:
            self.disagreement = event.refs["pull"]
            self.is_uncompressed = False

    def _public_form(self, plain_op: RunOp, params: OpParams) -> RunOp:
        scheme = Scheme() if self.is_uncompressed else self.scheme  # the default Scheme does not compress
        return replace(
            plain_op,
            op=f"public_{plain_op.op}",
            refs=plain_op.refs | present_refs(public=self.public_copy, pull=self.disagreement),
            numbers=plain_op.numbers | params | {"scheme": str(scheme), "seed": self.seed},
        )
