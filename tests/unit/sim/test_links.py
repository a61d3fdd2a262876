"""A simulated link behaves as the link facts given to placement predict."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.bus.base import BusEvent, Received
from fog_common.energy.hardware import LTE
from fog_common.wire.facts import LinkMatrix, NodeLink
from fog_learning.job.node_profile import DEFAULT_LINK
from fog_sim.interfaces import Port
from fog_sim.links import PRESETS, LinkModel
from fog_sim.network import Connection, SimBroker
from fog_sim.virtual_time import Kernel

TOPIC = "a/b"
FRAME_BYTES = len(TOPIC) + 8
"""What the simulated broker counts beside the payload."""
models = st.builds(
    lambda rate, latency_s: LinkModel(up_bytes_s=rate, down_bytes_s=rate, latency_s=latency_s),
    st.floats(1e3, 1e9),
    st.floats(0.0, 0.5),
)


def simulated_s(size: int, sender: LinkModel, receiver: LinkModel) -> float:
    """Seconds from the publish of one frame to its arrival, both nodes online."""
    kernel, arrived = Kernel(), []

    def on_event(event: BusEvent) -> None:
        if isinstance(event, Received):
            arrived.append(kernel.now)

    broker = SimBroker(kernel, seed=0)
    from_, to = Connection(broker, Port(sender), lambda event: None), Connection(broker, Port(receiver), on_event)
    to.subscribe(TOPIC)
    for connection in (from_, to):
        connection.start()
    kernel.run(5.0)
    began = kernel.now
    from_.publish(TOPIC, bytes(size - FRAME_BYTES))
    kernel.run(began + 3600.0)
    (at,) = arrived
    return at - began


@given(sender=models, receiver=models, size=st.integers(FRAME_BYTES, 256 * 1024))
def test_a_simulated_frame_takes_the_time_that_the_link_matrix_predicts(
    sender: LinkModel, receiver: LinkModel, size: int
):
    route = LinkMatrix({"a": sender.facts(), "b": receiver.facts()}, default=DEFAULT_LINK).between("a", "b")
    assert route.relay_bytes_per_s is not None
    expected = route.latency_s + size / route.bytes_per_s + size / route.relay_bytes_per_s
    assert simulated_s(size, sender, receiver) == pytest.approx(expected, rel=1e-6, abs=1e-6)


def test_the_link_facts_of_a_preset_match_its_parameters():
    lte = PRESETS["lte"].link
    assert lte.facts() == NodeLink(rtt_s=0.08, bandwidth_bytes_s=705e3, byte_j=LTE.end_to_end_j_per_byte / 2)
