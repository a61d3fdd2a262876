"""Parts of the simulator's former API, kept only for programs that still import them by their old names.

`fog_common.compat.aliases` maps those names to this module.
"""

from __future__ import annotations

from fog_common.energy.hardware import Radio
from fog_sim.links import LinkModel


def Link(
    *, up_bytes_s: float, down_bytes_s: float, latency_s: float, loss: float = 0.0, joules_per_byte: float = 0.0
) -> LinkModel:
    """Return a link on which each byte, sent or received, takes the same energy."""
    radio = Radio(send_j=joules_per_byte, receive_j=joules_per_byte)
    return LinkModel(up_bytes_s=up_bytes_s, down_bytes_s=down_bytes_s, latency_s=latency_s, loss=loss, radio=radio)
