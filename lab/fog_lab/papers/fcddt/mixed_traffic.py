"""A small deterministic network model in virtual time, for Table 4 of Qian and Barzegaran 2021.

It measures how much learning traffic delays the critical traffic (periodic requests and replies) on the same network.
FN is the paper's word for a fog node. FCDDT is its method of split learning, FL is federated learning, and CC is
centralised training in the cloud.

    FN_i ==access== switch ==trunk== cloud

All links are full duplex, and each direction is a FIFO queue. A message is cut into frames, which all enter the
sender's queue at once. A frame enters the next queue when it has fully arrived and the switch has processed it (store
and forward). There are no priorities, so a critical frame waits behind all earlier frames.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from math import ceil, gcd, inf, lcm
from statistics import fmean
from typing import Final, Literal

from msgspec import Struct

from fog_sim.virtual_time import Kernel

Method = Literal["none", "FCDDT", "FCDDT as the paper counts", "FL", "CC"]
"""The source of the learning traffic.

"FCDDT as the paper counts" sends activations up and weights down, without the gradients that training really needs.
"""
PERIODS_MS: Final = (200, 300, 400)
"""The possible periods of the requests between neighbouring FNs."""
CLOUD_PERIOD_MS: Final = 400
STEP_MS: Final = 1000
BASE_PERIOD_MS: Final = 100
"""Common divisor of all periods."""
HYPERPERIOD_S: Final = lcm(*PERIODS_MS, CLOUD_PERIOD_MS, STEP_MS) / 1000
"""The hyperperiod: the least common multiple of all periods, after which the schedule repeats."""
STEPS_PER_HYPERPERIOD: Final = round(1000 * HYPERPERIOD_S) // STEP_MS
"""Steps of learning in a hyperperiod."""
CLOUD: Final = -1
"""Stands for the cloud where the number of an FN is expected. It is the only negative one."""
REQUEST_BYTES: Final = 1400
CLOUD_REPLY_BYTES: Final = 5000
NEIGHBOUR_REPLY_BYTES: Final = 4000
LEARNING_REQUEST_BYTES: Final = 1200


class Network(Struct, frozen=True, kw_only=True):
    """The network, which the paper does not describe."""

    access_bits_s: float = 1e9
    trunk_bits_s: float = 10e9
    switch_s: float = 10e-6
    """Time from the arrival of a frame's last bit until the frame may leave."""
    frame_bytes: int = 1500
    learning_frame_bytes: int = 9000
    """Learning uses jumbo frames, to save simulation events. With FIFO queues their size hardly affects the delay of
    other traffic.
    """
    overhead_bytes: int = 38
    """Overhead of each frame: preamble, header, check sum, gap."""


class LearningTraffic(Struct, frozen=True, kw_only=True):
    """The traffic of training a two-layer MLP on MNIST, which is cut after its hidden layer."""

    batch: int = 200
    hidden: int = 64
    value_bytes: int = 4
    sync_every: int = 2
    inputs: int = 784
    classes: int = 10
    scale: float = 1.0
    """Factor on the size of every tensor."""

    @property
    def local_parameters(self) -> int:
        """The number of parameters before the cut, which are on the FN."""
        return (self.inputs + 1) * self.hidden

    @property
    def sync_cycle(self) -> int:
        """The number of hyperperiods after which weight syncs fall on the same steps again.

        A mean over a multiple of this number contains the right share of syncs.
        """
        return self.sync_every // gcd(STEPS_PER_HYPERPERIOD, self.sync_every)

    @property
    def total_parameters(self) -> int:
        return self.local_parameters + (self.hidden + 1) * self.classes

    def values_per_step(self, method: Method) -> float:
        """Values that one FN sends and receives per step, on average, before `scale`."""
        match method:
            case "FCDDT":
                return 2 * self.batch * self.hidden + 2 * self.local_parameters / self.sync_every
            case "FCDDT as the paper counts":
                return self.batch * self.hidden + self.local_parameters
            case "FL":
                return 2 * self.total_parameters
            case "CC":
                return self.batch * self.inputs
            case "none":
                return 0

    def bytes_up_down(self, method: Method, step: int) -> tuple[int, int]:
        """Return the bytes that one FN sends and receives in this step, counted from 1.

        FCDDT synchronises the layers before the cut once in `sync_every` steps.
        """
        sync = self.local_parameters if step % self.sync_every == 0 else 0
        up, down = {
            "none": (0, 0),
            "FCDDT": (self.batch * self.hidden + sync, self.batch * self.hidden + sync),
            "FCDDT as the paper counts": (self.batch * self.hidden, self.local_parameters),
            "FL": (self.total_parameters, self.total_parameters),
            "CC": (self.batch * self.inputs, 0),
        }[method]
        return round(self.scale * self.value_bytes * up), round(self.scale * self.value_bytes * down)

    def has_paper_order(self) -> bool:
        """Whether FCDDT < FL < CC in values per step."""
        return self.values_per_step("FCDDT") < self.values_per_step("FL") < self.values_per_step("CC")


class TrafficResult(Struct, frozen=True):
    """Means over one hyperperiod."""

    delay_us: float
    """Mean delay of critical messages, from their release until the arrival of their last bit."""
    load: float
    """Bytes offered to all links divided by their capacity."""
    busiest: float
    """The load of the busiest direction of any link. Above 1 its queue grows without bound, and the delay is that of
    the first hyperperiod only.
    """
    mbit_s: float
    """The rate at which all messages entered the network."""
    messages: int
    learning_bytes: float
    """The bytes of the tensors that one FN sends and receives per step."""
    header_bytes: float
    """Further bytes of learning per FN and step: the cloud's request and the overhead of all frames."""


class _LinkQueue:
    """One direction of a link."""

    __slots__ = ("bits_s", "carried_bytes", "free_at")

    def __init__(self, bits_s: float) -> None:
        self.bits_s = bits_s
        self.free_at = 0.0
        self.carried_bytes = 0

    def enqueue(self, now: float, size: int) -> float:
        """Queue a frame that enters now; returns the time at which its last bit is at the other end."""
        self.free_at = max(self.free_at, now) + 8 * size / self.bits_s
        self.carried_bytes += size
        return self.free_at


class _NetworkModel:
    """The links' queues during one hyperperiod, with the delays and bytes measured so far."""

    def __init__(self, nodes: int, network: Network) -> None:
        self.kernel = Kernel()  # the event loop in virtual time
        self.network = network
        self.up = [_LinkQueue(network.access_bits_s) for _ in range(nodes)]
        self.down = [_LinkQueue(network.access_bits_s) for _ in range(nodes)]
        self.to_cloud = _LinkQueue(network.trunk_bits_s)
        self.from_cloud = _LinkQueue(network.trunk_bits_s)
        self.delays: list[float] = []
        self.offered_bytes = self.learning_bytes = self.header_bytes = 0

    def send(self, source: int, target: int, size: int, on_arrival: Callable[[], None] | None, critical: bool) -> None:
        """Send a message from one FN or the CLOUD to another. Call `on_arrival` when its last bit arrives."""
        first_hop = self.from_cloud if source < 0 else self.up[source]
        second_hop = self.to_cloud if target < 0 else self.down[target]
        released_at = self.kernel.now
        remaining_bytes = size
        self.offered_bytes += size
        max_frame_bytes = self.network.frame_bytes if critical else self.network.learning_frame_bytes
        if not critical:
            self.learning_bytes += size
            self.header_bytes += self.network.overhead_bytes * ceil(size / max_frame_bytes)
        while remaining_bytes > 0:
            payload_bytes = min(remaining_bytes, max_frame_bytes)
            remaining_bytes -= max_frame_bytes
            frame_bytes = payload_bytes + self.network.overhead_bytes
            forward_at = first_hop.enqueue(released_at, frame_bytes) + self.network.switch_s
            message_released_at = released_at if remaining_bytes <= 0 else None
            self.kernel.at(
                forward_at, partial(self._forward, second_hop, frame_bytes, message_released_at, on_arrival, critical)
            )

    def _forward(
        self,
        queue: _LinkQueue,
        size: int,
        released_at: float | None,
        on_arrival: Callable[[], None] | None,
        critical: bool,
    ) -> None:
        """Queue a frame on its second hop. Only the last frame of a message has a `released_at`."""
        end = queue.enqueue(self.kernel.now, size)
        if released_at is None:
            return
        if critical:
            self.delays.append(end - released_at)
        if on_arrival is not None:
            self.kernel.at(end, on_arrival)

    def schedule_exchange(self, source: int, target: int, reply_bytes: int, period_s: float, phase_s: float) -> None:
        """Schedule one hyperperiod of periodic requests, starting at `phase_s`. Each is answered at once."""

        def reply() -> None:
            self.send(target, source, reply_bytes, None, critical=True)

        def release() -> None:
            self.send(source, target, REQUEST_BYTES, reply, critical=True)

        for k in range(round(HYPERPERIOD_S / period_s)):
            self.kernel.at(phase_s + k * period_s, release)

    def schedule_learning(self, nodes: int, learning: LearningTraffic, method: Method, previous_steps: int) -> None:
        """Schedule one learning step per second, starting at time 0.

        In a step, the cloud sends a request to all FNs at once. When all have answered, it sends each its reply.
        `previous_steps` is the number of steps before this hyperperiod, because sync steps are counted over the entire
        run.
        """

        def step(step_number: int) -> None:
            up, down = learning.bytes_up_down(method, step_number)
            waiting = set(range(nodes))

            def on_answer(node: int) -> None:
                waiting.discard(node)
                if not waiting and down:
                    for other in range(nodes):
                        self.send(CLOUD, other, down, None, critical=False)

            def answer(node: int) -> None:
                self.send(node, CLOUD, up, partial(on_answer, node), critical=False)

            for node in range(nodes):
                self.send(CLOUD, node, LEARNING_REQUEST_BYTES, partial(answer, node), critical=False)

        for step_number in range(STEPS_PER_HYPERPERIOD):
            self.kernel.at(step_number * STEP_MS / 1000, partial(step, previous_steps + step_number + 1))


class ExchangePhases:
    """The periods and phases of the critical exchanges. A sample is one simulated hyperperiod.

    They depend only on (seed, nodes, samples), and so are the same for all methods. All periods and the learning step
    are multiples of BASE_PERIOD_MS, so only a phase's offset within that base period matters. The base period is
    divided into `samples` strata, and over `samples` hyperperiods each exchange uses each stratum once (Latin hypercube
    sampling). Rare collisions with the short bursts of learning thus occur in the right proportion.
    """

    def __init__(self, seed: int, nodes: int, samples: int) -> None:
        self._rng = random.Random(f"mixed-{seed}-{nodes}-{samples}")
        self.samples = samples
        self.exchanges: list[tuple[int, int, int, float, list[float]]] = []
        """(source FN, target FN or CLOUD, reply bytes, period in s, phase in s for each sample)"""
        for node in range(nodes):
            self._add_exchange(node, CLOUD, CLOUD_REPLY_BYTES, CLOUD_PERIOD_MS)
            for other in sorted({(node - 1) % nodes, (node + 1) % nodes} - {node}):
                self._add_exchange(node, other, NEIGHBOUR_REPLY_BYTES, self._rng.choice(PERIODS_MS))

    def _add_exchange(self, source: int, target: int, reply_bytes: int, period_ms: int) -> None:
        strata = self._rng.sample(range(self.samples), self.samples)
        base_periods = period_ms // BASE_PERIOD_MS
        phases = [
            BASE_PERIOD_MS / 1000 * ((stratum + self._rng.random()) / self.samples + self._rng.randrange(base_periods))
            for stratum in strata
        ]
        self.exchanges.append((source, target, reply_bytes, period_ms / 1000, phases))


def simulate(
    nodes: int,
    method: Method,
    learning: LearningTraffic = LearningTraffic(),
    network: Network = Network(),
    *,
    seed: int = 0,
    samples: int = 60,
) -> TrafficResult:
    """Return the mean over `samples` hyperperiods, each of which starts from an empty network with different phases.

    The byte counts are exact if `samples` is a multiple of `learning.sync_cycle`.
    """
    phases = ExchangePhases(seed, nodes, samples)
    results = [_simulate_hyperperiod(nodes, method, learning, network, phases, sample) for sample in range(samples)]
    return TrafficResult(
        delay_us=fmean(result.delay_us for result in results),
        load=fmean(result.load for result in results),
        busiest=fmean(result.busiest for result in results),
        mbit_s=fmean(result.mbit_s for result in results),
        messages=sum(result.messages for result in results),
        learning_bytes=fmean(result.learning_bytes for result in results),
        header_bytes=fmean(result.header_bytes for result in results),
    )


def _simulate_hyperperiod(
    nodes: int, method: Method, learning: LearningTraffic, network: Network, phases: ExchangePhases, sample: int
) -> TrafficResult:
    model = _NetworkModel(nodes, network)
    for source, target, reply_bytes, period_s, phase_by_sample in phases.exchanges:
        model.schedule_exchange(source, target, reply_bytes, period_s, phase_by_sample[sample])
    if method != "none":
        model.schedule_learning(nodes, learning, method, STEPS_PER_HYPERPERIOD * sample)
    model.kernel.run(inf)
    queues = [*model.up, *model.down, model.to_cloud, model.from_cloud]
    request_bytes = 0 if method == "none" else LEARNING_REQUEST_BYTES * nodes * STEPS_PER_HYPERPERIOD
    capacity = sum(queue.bits_s for queue in queues) / 8 * HYPERPERIOD_S
    return TrafficResult(
        delay_us=1e6 * fmean(model.delays),
        load=sum(queue.carried_bytes for queue in queues) / capacity,
        busiest=max(8 * queue.carried_bytes / queue.bits_s for queue in queues) / HYPERPERIOD_S,
        mbit_s=8e-6 * model.offered_bytes / HYPERPERIOD_S,
        messages=len(model.delays),
        learning_bytes=(model.learning_bytes - request_bytes) / nodes / STEPS_PER_HYPERPERIOD,
        header_bytes=(model.header_bytes + request_bytes) / nodes / STEPS_PER_HYPERPERIOD,
    )
