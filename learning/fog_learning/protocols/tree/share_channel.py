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

from msgspec import Struct

from fog_common.runtime.machine import Handle, OpNumbers, Ran, Ref, Run, Tag
from fog_learning.job.compression_scheme import Scheme


def usual_step(scheme: Scheme) -> float | None:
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
    stateless: ClassVar[bool] = True
    """A share does not depend on earlier ones, so it still serves after `restart`."""

    def restart(self, shared: Ref | None = None) -> None:
        """Begin again with other links. shared: a model that all nodes have."""

    def pair(self, refs: dict[str, Ref], tag: Tag, numbers: OpNumbers, into: dict[str, Handle]) -> Run:
        """Return the op that makes the first share of an epoch; the arguments are those of the op `pair`."""
        return Run("pair", refs, tag, numbers, into)

    def mix(self, refs: dict[str, Ref], tag: Tag, numbers: OpNumbers, into: dict[str, Handle], last: bool) -> Run:
        """Return the op that takes a turn's shares and makes the next one; the arguments are those of the op `mix`."""
        return Run("mix", refs, tag, numbers, into)

    def ran(self, event: Ran) -> None:
        """Take the outputs of such an op that counts."""


PLAIN_SHARES: Final = ShareChannel()


class PublicCopies(ShareChannel):
    """Sends coded changes of the node's public copy."""

    first_op: ClassVar[str] = "first_reference"
    stateless: ClassVar[bool] = False

    scheme: Scheme
    step: float
    """The consensus step, up to 1."""
    seed: int
    """Of the next code."""
    public: Ref | None = None
    """x̂_i; None: zero."""
    pull: Ref | None = None
    """s_i; None: zero."""
    whole: bool = False
    """The changes of the present turn are uncompressed."""

    def restart(self, shared: Ref | None = None) -> None:
        self.public, self.pull, self.whole = shared, None, False

    def pair(self, refs: dict[str, Ref], tag: Tag, numbers: OpNumbers, into: dict[str, Handle]) -> Run:
        self.whole = self.public is None
        return Run("public_pair", refs | self._refs(), tag, numbers | {"scheme": self._scheme(), "seed": self.seed}, into)

    def mix(self, refs: dict[str, Ref], tag: Tag, numbers: OpNumbers, into: dict[str, Handle], last: bool) -> Run:
        numbers = numbers | {"step": self.step, "scheme": self._scheme(), "next": "" if last else str(self.scheme), "seed": self.seed}
        return Run("public_mix", refs | self._refs(), tag, numbers, into)

    def ran(self, event: Ran) -> None:
        self.public, self.seed = event.refs["public"], self.seed + 1
        if "pull" in event.refs:
            self.pull, self.whole = event.refs["pull"], False

    def _scheme(self) -> str:
        return str(Scheme() if self.whole else self.scheme)

    def _refs(self) -> dict[str, Ref]:
        return {name: ref for name, ref in (("public", self.public), ("pull", self.pull)) if ref is not None}
