"""The speed, link and energy figures by which the coordinator compares nodes when it decides where a job's work runs.

They come from the facts that a node's agent has measured and reported. The rest are defaults, some by the node's tier
(its class, from a small `thing` to `cloud`), and the profile can list which ones. Suffixes give the units: `_s` is
seconds, `_w` watts, `_j` joules, and `bytes_s` bytes per second.
"""

from __future__ import annotations

from functools import cached_property
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.energy.hardware import BOARDS, ETHERNET, RADIOS, resolve_board
from fog_common.wire.facts import NodeFacts, NodeLink

DEFAULT_FLOPS_BY_TIER: Final = {"thing": 1e9, "edge": 4e9, "fog": 2e10, "cloud": 5e10}
DEFAULT_FLOPS: Final = 4e9
DEFAULT_OP_S: Final = 1e-3
DEFAULT_MESSAGE_S: Final = 0.8e-3
DEFAULT_RTT_S: Final = 2e-3
DEFAULT_BYTES_S: Final = 10e6
DEFAULT_CORE_W: Final = resolve_board(None, "edge").core_w  # None selects the tier's default board (computer model)
DEFAULT_BYTE_J: Final = ETHERNET.end_to_end_j_per_byte / 2  # half each for the sender and the receiver
DEFAULT_LINK: Final = NodeLink(rtt_s=DEFAULT_RTT_S, bandwidth_bytes_s=DEFAULT_BYTES_S, byte_j=DEFAULT_BYTE_J)
UNKNOWN_NODE_FACTS: Final = NodeFacts(tier="edge", site="home")
DEFAULT_ENERGY_VALUES: Final[dict[str, set[float | None]]] = {
    "idle_w": {board.idle_w for board in BOARDS.values()},
    "core_w": {board.core_w for board in BOARDS.values()},
    "byte_j": {radio.end_to_end_j_per_byte / 2 for radio in RADIOS.values()},
}
"""The values from the built-in table of boards and radios, which an agent reports if its configuration gives none."""


class NodeProfile(Struct, frozen=True, dict=True):
    """One node's figures, with defaults filled in. They are cached, because cost estimates read them very often."""

    node: str
    facts: NodeFacts | None = None
    """What the node has reported, or None if it was never seen."""

    def __hash__(self) -> int:
        return hash(self.node)

    @cached_property
    def effective_facts(self) -> NodeFacts:
        return self.facts or UNKNOWN_NODE_FACTS

    @cached_property
    def flops(self) -> float:
        """FLOP/s on the benchmark that every node runs."""
        return self.effective_facts.flops or DEFAULT_FLOPS_BY_TIER.get(self.effective_facts.tier, DEFAULT_FLOPS)

    @cached_property
    def op_s(self) -> float:
        """Seconds of an op's overhead, whatever its size."""
        return self.effective_facts.op_s or DEFAULT_OP_S

    @cached_property
    def step_s(self) -> float:
        """Seconds of overhead of each training step inside an op."""
        return self.effective_facts.step_s if self.effective_facts.step_s is not None else self.op_s

    @cached_property
    def forward_flops(self) -> float:
        """FLOP/s of an evaluation."""
        return self.effective_facts.forward_flops or self.flops

    @cached_property
    def message_end_s(self) -> float:
        """The CPU seconds to send one message, or to receive one, whatever its size. `message_s` covers both."""
        return (self.effective_facts.message_s if self.effective_facts.message_s is not None else DEFAULT_MESSAGE_S) / 2

    @cached_property
    def checkpoint_s(self) -> float:
        """The seconds that a checkpoint takes whatever its size, or 0 if the disk has not been measured.

        That is the time of a durable write, plus the CPU time of sending and receiving one message.
        """
        disk_write_s = self.effective_facts.save_s
        return disk_write_s + 2 * self.message_end_s if disk_write_s else 0.0

    @cached_property
    def rtt_s(self) -> float:
        """The round-trip time to the broker."""
        return self.effective_facts.rtt_s if self.effective_facts.rtt_s is not None else DEFAULT_RTT_S

    @cached_property
    def bytes_s(self) -> float:
        """The bandwidth of its link to the broker, in each direction."""
        return self.effective_facts.bandwidth_bytes_s or DEFAULT_BYTES_S

    @cached_property
    def idle_w(self) -> float:
        """The power at rest."""
        return resolve_board(None, self.effective_facts.tier, idle_w=self.effective_facts.idle_w).idle_w

    @cached_property
    def core_w(self) -> float:
        """The power that one busy core draws on top of `idle_w`."""
        return resolve_board(None, self.effective_facts.tier, core_w=self.effective_facts.core_w).core_w

    @cached_property
    def byte_j(self) -> float:
        """The energy to send or to receive one byte."""
        return self.effective_facts.byte_j if self.effective_facts.byte_j is not None else DEFAULT_BYTE_J

    @cached_property
    def memory_bytes(self) -> int | None:
        """The free memory, or None if it is unknown or should be ignored."""
        return self.effective_facts.memory_free_bytes or None

    @property
    def unmeasured_fields(self) -> tuple[str, ...]:
        """The names of the values that were not measured."""
        if self.facts is None:
            return ("everything",)
        measurements = {
            "flops": self.facts.flops,
            "op_s": self.facts.op_s,
            "rtt_s": self.facts.rtt_s,
            "bytes_s": self.facts.bandwidth_bytes_s,
        }
        names = [name for name, value in measurements.items() if not value]
        if self.facts.message_s is None:
            names.append("message_s")
        return tuple(names)

    @property
    def assumed_energy_fields(self) -> tuple[str, ...]:
        """Names of the watts and joules that the agent's configuration leaves out."""
        reported_values = {name: getattr(self.effective_facts, name) for name in DEFAULT_ENERGY_VALUES}
        return tuple(
            name
            for name, default_values in DEFAULT_ENERGY_VALUES.items()
            if reported_values[name] is None or reported_values[name] in default_values
        )

    def without_memory_limit(self) -> NodeProfile:
        """Return the profile without its memory limit, for when memory is already reserved or is checked separately."""
        return self if self.facts is None else NodeProfile(self.node, replace(self.facts, memory_free_bytes=0))
