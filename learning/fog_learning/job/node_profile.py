"""A node as placement sees it: measured figures where there are some, a guess by tier, named as such, where not. Pure."""

from __future__ import annotations

from functools import cached_property
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.energy.hardware import BOARDS, ETHERNET, RADIOS, board_of
from fog_common.wire.facts import NodeFacts, NodeLink

GUESSED_FLOPS: Final = {"thing": 1e9, "edge": 4e9, "fog": 2e10, "cloud": 5e10}
USUAL_FLOPS: Final = 4e9
USUAL_OP_S: Final = 1e-3
USUAL_MESSAGE_S: Final = 0.8e-3
USUAL_RTT_S: Final = 2e-3
USUAL_BYTES_S: Final = 10e6
USUAL_CORE_W: Final = board_of(None, "edge").core_w
USUAL_BYTE_J: Final = ETHERNET.pair_j / 2
USUAL_LINK: Final = NodeLink(rtt_s=USUAL_RTT_S, bandwidth_bytes_s=USUAL_BYTES_S, byte_j=USUAL_BYTE_J)
UNSEEN: Final = NodeFacts(tier="edge", site="home")
UNCONFIGURED: Final[dict[str, set[float | None]]] = {
    "idle_w": {board.idle_w for board in BOARDS.values()},
    "core_w": {board.core_w for board in BOARDS.values()},
    "byte_j": {radio.pair_j / 2 for radio in RADIOS.values()},
}
"""Figures of an agent whose configuration has none of its own: those of the table of hardware."""


class Place(Struct, frozen=True, dict=True):
    """A node as placement sees it. A figure is worked out once, when first asked for: prices read it many thousand times."""

    node: str
    facts: NodeFacts | None = None
    """None: the node was never seen."""

    def __hash__(self) -> int:
        return hash(self.node)

    @cached_property
    def known(self) -> NodeFacts:
        return self.facts or UNSEEN

    @cached_property
    def flops(self) -> float:
        """FLOP/s on the standard op."""
        return self.known.flops or GUESSED_FLOPS.get(self.known.tier, USUAL_FLOPS)

    @cached_property
    def op_s(self) -> float:
        """Seconds of an op's overhead, whatever its size."""
        return self.known.op_s or USUAL_OP_S

    @cached_property
    def step_s(self) -> float:
        """Seconds of overhead of each training step inside an op."""
        return self.known.step_s if self.known.step_s is not None else self.op_s

    @cached_property
    def forward_flops(self) -> float:
        """FLOP/s of an evaluation."""
        return self.known.forward_flops or self.flops

    @cached_property
    def end_s(self) -> float:
        """Processor seconds of one end of a message, whatever its size."""
        return (self.known.message_s if self.known.message_s is not None else USUAL_MESSAGE_S) / 2

    @cached_property
    def save_s(self) -> float:
        """Seconds of a Save, whatever its size: the disk's, and handling like that of a message. Left out until a worker has measured it."""
        return self.known.save_s + 2 * self.end_s if self.known.save_s else 0.0

    @cached_property
    def rtt_s(self) -> float:
        """To the broker and back."""
        return self.known.rtt_s if self.known.rtt_s is not None else USUAL_RTT_S

    @cached_property
    def bytes_s(self) -> float:
        """Of its link to the broker, each way."""
        return self.known.bandwidth_bytes_s or USUAL_BYTES_S

    @cached_property
    def idle_w(self) -> float:
        return board_of(None, self.known.tier, idle_w=self.known.idle_w).idle_w

    @cached_property
    def core_w(self) -> float:
        return board_of(None, self.known.tier, core_w=self.known.core_w).core_w

    @cached_property
    def byte_j(self) -> float:
        return self.known.byte_j if self.known.byte_j is not None else USUAL_BYTE_J

    @cached_property
    def memory_bytes(self) -> int | None:
        """Free; None = unknown, or not to be counted."""
        return self.known.memory_free_bytes or None

    @property
    def guessed(self) -> tuple[str, ...]:
        """Figures that were not measured."""
        if self.facts is None:
            return ("everything",)
        measured = {"flops": self.facts.flops, "op_s": self.facts.op_s, "rtt_s": self.facts.rtt_s, "bytes_s": self.facts.bandwidth_bytes_s}
        return tuple(name for name, figure in measured.items() if not figure) + (("message_s",) if self.facts.message_s is None else ())

    @property
    def assumed(self) -> tuple[str, ...]:
        """Names of the watts and joules that the agent's configuration leaves out."""
        said = {name: getattr(self.known, name) for name in UNCONFIGURED}
        return tuple(name for name, usual in UNCONFIGURED.items() if said[name] is None or said[name] in usual)

    def roomy(self) -> Place:
        """The same place where memory does not count: it is given already, or another question."""
        return self if self.facts is None else Place(self.node, replace(self.facts, memory_free_bytes=0))
