"""The scenarios that train: a round behind a slow link, behind a flapping link, and under a node's bandwidth cap.

Each runs a short job with one node behind a shaper, which emulates the link and records its packets. It computes rates
and byte counts from those packets, checks them against bounds, and returns a row of the results table. The baseline is
the "plain copy", a resumable transfer of the same bytes over an equal link. A window is a period in which a flapping
link is on.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final

import msgspec

from bench.links.fleet import NODE, ShapedFleet
from bench.links.link import WIRED, Link
from bench.links.row import Row, missed_bounds
from bench.links.traffic import Traffic
from bench.peers.deployment import Failed
from fog_common.wire.api.jobs import RoundInfo
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import ENDED_STATES

JOB: Final = "bench"
BYTES_PER_KBIT: Final = 125
MIN_RATE_SHARE: Final = 0.85
"""The fraction of the link's rate, or on a lossy link of the plain copy's rate, that an upload must reach."""
MAX_BYTES_RATIO: Final = 1.3
"""The most IP bytes that a flapping link may carry for each byte that has to be transferred."""
CAP_TOLERANCE: Final = 0.1
MAX_CONSENSUS_ERROR: Final = 1e-5
"""Two gossip peers that have averaged their models differ only by rounding, which stays below this."""


@dataclass(frozen=True)
class RoundSpec:
    """A job with one training step in each round, whose measured node is behind `link`.

    Attributes:
        hidden: The widths of the perceptron's hidden layers.
        job: Sections of the job file that replace those of plain FedAvg.
        transfers: The bytes per parameter that must cross the link in each transfer: down, up, down, and so on.
        trainers: Further nodes with data, each on a wired link.
        heads: Nodes that aggregate a cluster between the trainers and the cloud, each on a wired link.
        rounds: The job's rounds. Each must have the updates of all nodes.
    """

    link: Link
    timeout_s: float
    hidden: tuple[int, ...] = (1000, 930)
    job: Mapping[str, Any] = field(default_factory=dict)
    transfers: tuple[float, ...] = (4, 4)
    trainers: tuple[str, ...] = ()
    heads: tuple[str, ...] = ()
    rounds: int = 1

    @property
    def sizes(self) -> list[int]:
        """The bytes that each transfer needs, without any overhead."""
        parameters = sum((inputs + 1) * outputs for inputs, outputs in pairwise((64, *self.hidden, 10)))
        return [round(parameters * bytes_per_parameter) for bytes_per_parameter in self.transfers]

    def job_file(self) -> dict[str, Any]:
        return {
            "name": JOB,
            "method": {"name": "fedavg", "local_steps": 1},
            "model": {"name": "mlp", "hidden": list(self.hidden)},
            "data": {"name": "digits"},
            "train": {"rounds": self.rounds, "batch_size": 8, "lr": 0.05},
            "nodes": {"select": {"names": [NODE, *self.trainers]}},
            "compression": "none",  # the plain copy moves the same bytes
            **self.job,
        }


@dataclass(frozen=True)
class Outcome:
    """What was observed while the job ran."""

    traffic: Traffic
    failure: str | None
    """The reason why the run does not count, or None if it succeeded."""
    online_at: list[float]
    """The times at which the coordinator showed the node as online."""


def measure_rate(spec: RoundSpec, fleet: ShapedFleet) -> Row:
    """Measure the fraction of the link's rate that the upload and the download reach."""
    outcome, copy_traffic = _train_beside_plain_copy(spec, fleet)
    down_bytes, up_bytes = spec.sizes

    def shares(traffic: Traffic) -> tuple[float, float]:
        down_start, down_end = traffic.download_span(down_bytes)
        up_start, up_end = traffic.upload_span(down_bytes)
        up_share = up_bytes / (up_end - up_start) / traffic.shaper.up.bytes_per_s
        down_share = down_bytes / (down_end - down_start) / traffic.shaper.down.bytes_per_s
        return up_share, down_share

    plain_up, plain_down = shares(copy_traffic)
    job_traffic = outcome.traffic
    plain_text = f"{plain_up:.2f} up, {plain_down:.2f} down"
    if outcome.failure:
        return Row(
            f"{outcome.failure}, {job_traffic.reconnections} reconnections", plain_text, missed=["the round ends"]
        )
    up, down = shares(job_traffic)
    if spec.link.loss:
        bounds = {f"{MIN_RATE_SHARE} of the plain copy's rate": up >= MIN_RATE_SHARE * plain_up}
    else:
        bounds = {
            f"{MIN_RATE_SHARE} of the link's rate": up >= MIN_RATE_SHARE,
            "no reconnection": job_traffic.reconnections == 0,
        }
    metrics = {
        "up_share": up,
        "down_share": down,
        "plain_up_share": plain_up,
        "plain_down_share": plain_down,
        "reconnections": job_traffic.reconnections,
        "round_s": job_traffic.seconds,
        "plain_s": copy_traffic.seconds,
        "bytes_ratio": job_traffic.all_ip_bytes / sum(spec.sizes),
    }
    return Row(
        f"{up:.2f} of the link's rate up, {down:.2f} down, {job_traffic.reconnections} reconnections",
        plain_text,
        metrics,
        missed_bounds(bounds),
    )


def measure_flapping(spec: RoundSpec, fleet: ShapedFleet) -> Row:
    """Measure how many windows and bytes a round takes, and how soon the node is back after the link returns."""
    outcome, copy_traffic = _train_beside_plain_copy(spec, fleet)
    job_traffic = outcome.traffic
    needed_bytes = sum(spec.sizes)
    ratio = job_traffic.all_ip_bytes / needed_bytes
    plain_ratio = copy_traffic.all_ip_bytes / needed_bytes

    def seconds_until_online(returned_at: float) -> float:
        seen_online = [seen_at for seen_at in outcome.online_at if seen_at >= returned_at]
        return min([*seen_online, job_traffic.ended_at]) - returned_at

    online_s = max(map(seconds_until_online, job_traffic.link_return_times()), default=0.0)
    max_windows = int(1.25 * copy_traffic.windows + 1)
    bounds = {
        f"{max_windows} windows": outcome.failure is None and job_traffic.windows <= max_windows,
        f"{MAX_BYTES_RATIO} × the bytes": ratio <= MAX_BYTES_RATIO,
    }
    metrics = {
        "windows": job_traffic.windows,
        "plain_windows": copy_traffic.windows,
        "round_s": job_traffic.seconds,
        "plain_s": copy_traffic.seconds,
        "needed_bytes": needed_bytes,
        "up_bytes": job_traffic.ip_bytes(job_traffic.shaper.up),
        "down_bytes": job_traffic.ip_bytes(job_traffic.shaper.down),
        "bytes_ratio": ratio,
        "plain_bytes_ratio": plain_ratio,
        "online_s": online_s,
        "resumed_s": job_traffic.resumed_s(),
    }
    text = (
        f"{job_traffic.windows} windows, {ratio:.2f} × {needed_bytes / 1e6:.1f} MB; "
        f"online after {online_s:.0f} s, resumed after {job_traffic.resumed_s():.0f} s"
    )
    plain_text = f"{copy_traffic.windows} windows, {plain_ratio:.2f} ×; resumed after {copy_traffic.resumed_s():.0f} s"
    return Row(f"{outcome.failure}: {text}" if outcome.failure else text, plain_text, metrics, missed_bounds(bounds))


def measure_capped(spec: RoundSpec, max_kbit: int, fleet: ShapedFleet) -> Row:
    """Measure the IP rates of the download and the upload, as fractions of the cap in the node's policy."""
    fleet.add_node(NODE, spec.link, {"policy": {"max_kbit": max_kbit}})
    outcome = _train(spec, fleet)
    if outcome.failure:
        return Row(outcome.failure, missed=["the round ends"])
    traffic = outcome.traffic
    shares = {}
    spans = (
        ("up", traffic.shaper.up, traffic.upload_span(spec.sizes[0])),
        ("down", traffic.shaper.down, traffic.download_span(spec.sizes[0])),
    )
    for name, direction, (start, end) in spans:
        ip_bytes = sum(packet.ip_bytes for packet in direction.packets_between(start, end))
        shares[name] = ip_bytes / (end - start) / (max_kbit * BYTES_PER_KBIT)
    bounds = {
        f"{name} within {CAP_TOLERANCE:.0%} of the cap": abs(share - 1) <= CAP_TOLERANCE
        for name, share in shares.items()
    }
    metrics = {f"{name}_share": share for name, share in shares.items()}
    return Row(
        f"{shares['up']:.2f} of {max_kbit} kbit/s up, {shares['down']:.2f} down", "", metrics, missed_bounds(bounds)
    )


def _train_beside_plain_copy(spec: RoundSpec, fleet: ShapedFleet) -> tuple[Outcome, Traffic]:
    """Run the job and the plain copy at the same time. Return the job's outcome and the copy's traffic."""
    started_at = time.monotonic()
    shaper = fleet.start_plain_copy(spec.link, spec.sizes)
    for node in spec.trainers:
        fleet.add_node(node, WIRED)
    for node in spec.heads:
        fleet.add_node(node, WIRED, tier="fog")
    fleet.add_node(NODE, spec.link)
    outcome = _train(spec, fleet)
    fleet.wait("the plain copy", lambda: fleet.plain_copy_ended_at() is not None, spec.timeout_s)
    ended_at = fleet.plain_copy_ended_at()
    assert shaper.transfer_began_at is not None and ended_at is not None
    copy_traffic = Traffic(shaper, started_at, shaper.transfer_began_at, ended_at)
    (fleet.folder / "timeline-copy.tsv").write_text(copy_traffic.timeline())
    return outcome, copy_traffic


def _has_all_updates(closed: RoundInfo, nodes: int) -> bool:
    """Return whether all nodes contributed to a closed round.

    Gossip peers also report a round in which they gave up on each other, and only their consensus error reveals that.
    """
    return closed.updates == nodes and (closed.numbers.get("consensus_error") or 0.0) < MAX_CONSENSUS_ERROR


def _train(spec: RoundSpec, fleet: ShapedFleet) -> Outcome:
    """Run the job until it ends or times out, and write its history, traffic and status into the fleet's folder."""
    shaper = fleet.shapers[NODE]
    submitted_at = time.monotonic()
    shaper.await_transfer()
    fleet.api.submit(spec.job_file())
    fleet.wait("the first transfer", lambda: shaper.transfer_began_at is not None)
    assert shaper.transfer_began_at is not None
    online_at: list[float] = []
    failure: str | None = f"not finished in {spec.timeout_s:.0f} s"

    def is_over() -> bool:
        nonlocal failure
        if fleet.is_online(NODE):
            online_at.append(time.monotonic())
        status = fleet.client.ask(ReadJob(JOB, 0))
        if not status.sealed:
            raise Failed("the job is not sealed")
        if status.state not in ENDED_STATES:
            return False
        full_rounds = sum(_has_all_updates(closed, 1 + len(spec.trainers)) for closed in status.history)
        failure = None if full_rounds == spec.rounds else f"{status.state} without the node's update"
        return True

    with contextlib.suppress(TimeoutError):
        fleet.wait("the round", is_over, spec.timeout_s)
    traffic = Traffic(shaper, submitted_at, shaper.transfer_began_at, time.monotonic())
    needed_down, needed_up = sum(spec.sizes[::2]), sum(spec.sizes[1::2])
    if traffic.new_bytes(shaper.down) < needed_down or traffic.new_bytes(shaper.up) < needed_up:
        failure = failure or "ended without one of the node's transfers"
    (fleet.folder / "history.json").write_bytes(msgspec.json.encode(fleet.client.ask(ReadJob(JOB, 0)).history))
    (fleet.folder / "timeline.tsv").write_text(traffic.timeline())
    (fleet.folder / "status.txt").write_text(fleet.fogctl("job", "status", JOB))
    return Outcome(traffic, failure, online_at)
