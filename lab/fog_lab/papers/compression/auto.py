"""An experiment that compares the automatic choice of a codec for each node's updates with one codec for all nodes.

The automatic choice is the job setting `compression.up: auto`. The federated averaging job mixes nodes on LAN, WiFi and
LTE, and the measure is the simulated time to a target accuracy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.facts import NodeLink
from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, format_verdict, mean_row
from fog_lab.papers.compression.runs import CodecPair, CompressionSetup
from fog_lab.papers.fixed_fleet import CLOUD_NODE, FixedFleet, FixedTask, first_round_reaching, star_tasks
from fog_learning.core.costs.codec_levels import ROUNDS_BY_SCHEME
from fog_sim.links import LAN, PRESETS, WIRED, LinkModel, NodeModel

WIFI, LTE = (link for name in ("wifi", "lte") if (link := PRESETS[name].link))  # the `if` only rules out None
CELL_EDGE_LTE: Final = replace(LTE, up_bytes_s=12_500, down_bytes_s=25_000)
"""An LTE link at the edge of a cell, with an uplink of 100 kbit/s."""
FLEETS: Final[Mapping[str, Sequence[LinkModel]]] = {
    "LAN, WiFi, LTE": (*[LAN] * 4, *[WIFI] * 3, *[LTE] * 3),
    "one LTE node at 100 kbit/s": (*[LAN] * 4, *[WIFI] * 3, *[LTE] * 2, CELL_EDGE_LTE),
}
NODE: Final = NodeModel(flops=2e9)
"""A node on which a round's training takes 0.2 s."""
AUTO_UNANNOUNCED: Final = "auto, rates not announced"


class TargetRunResult(Struct, frozen=True):
    """The result of a run that ends at its target accuracy (`arrived` is true) or after its last round."""

    arrived: bool
    rounds: int
    seconds: float
    note: str
    """The line that the server adds to the job's status, which the report quotes."""


def run_to_target(
    setup: CompressionSetup, links: Sequence[LinkModel], uplink_codec: str, target: float, seed: int
) -> TargetRunResult:
    """Simulate a job with one training node per link, until it reaches the target accuracy.

    `uplink_codec` is a codec with its parameter (such as "topk 0.01"), "auto", or AUTO_UNANNOUNCED, in which case the
    nodes do not announce their link rates.
    """
    spec = setup.spec(CodecPair("auto" if uplink_codec == AUTO_UNANNOUNCED else uplink_codec), seed)

    def with_announced_link(task: FixedTask) -> FixedTask:
        # `facts()` is the link as a real node would measure and announce it.
        if task.slot < 0:
            return task
        return replace(task, link=NodeLink() if uplink_codec == AUTO_UNANNOUNCED else links[task.slot].facts())

    tasks = [with_announced_link(task) for task in star_tasks(spec, len(links))]

    def link(task: FixedTask) -> tuple[LinkModel, None]:
        """Return the task's simulated link. The None means that it has no second link to nearby nodes."""
        return WIRED if task.slot < 0 else links[task.slot], None

    fixed_fleet = FixedFleet(
        spec, tasks, links=link, node_model=lambda task: CLOUD_NODE if task.slot < 0 else NODE, seed=seed
    )
    history = fixed_fleet.run(should_stop=partial(first_round_reaching, target)).history
    target_round = first_round_reaching(target, history)
    last_round = target_round or history[-1]
    return TargetRunResult(
        target_round is not None, last_round.round, last_round.closed_at, fixed_fleet.root_state().status_note
    )


def run(
    settings: ExperimentSettings,
    setup: CompressionSetup = CompressionSetup(rounds=80),
    target: float = 0.95,
    fleets: Mapping[str, Sequence[LinkModel]] = FLEETS,
) -> ExperimentOutcome:
    seeds = settings.seed_range(full=3, quick=1)
    single_codecs = [str(scheme) for scheme in ROUNDS_BY_SCHEME]  # the codecs among which `auto` chooses
    cases = {
        (name, uplink_codec): partial(run_to_target, setup, links, uplink_codec, target)
        for name, links in fleets.items()
        for uplink_codec in ("auto", AUTO_UNANNOUNCED, *single_codecs)
    }
    results = settings.run_per_seed(cases, seeds)
    outcome = ExperimentOutcome(
        setting={
            "data": setup.data,
            "model": setup.model,
            "steps": setup.steps,
            "target": target,
            "seeds": list(seeds),
        },
        assumptions=[
            (
                "The job is that of the experiment `compression`, with IID rows. "
                "A run that misses the target counts with its last round."
            )
        ],
        simulated=[
            (
                "Training, codecs and messages are real; links and speeds are modelled. "
                "No node holds a replica of the server's checkpoints."
            )
        ],
    )
    for (name, uplink_codec), runs in results.items():
        missed = sum(not result.arrived for result in runs)
        for column, values in (
            ("seconds", [result.seconds for result in runs]),
            ("rounds", [float(result.rounds) for result in runs]),
        ):
            note = f"{missed} of {len(runs)} seeds miss the target" if missed else ""
            outcome.rows.append(mean_row(f"{name}: {uplink_codec}", column, values, note=note))
    for name in fleets:
        seconds = {
            uplink_codec: fmean(result.seconds for result in runs)
            for (fleet, uplink_codec), runs in results.items()
            if fleet == name
        }
        best = min(single_codecs, key=seconds.__getitem__)
        for uplink_codec in ("auto", AUTO_UNANNOUNCED):
            all_arrived = all(result.arrived for result in results[name, uplink_codec])
            holds = seconds[uplink_codec] <= seconds[best] and all_arrived
            evidence = f"{seconds[uplink_codec]:.2f} s against {seconds[best]:.2f} s with {best}"
            outcome.findings += [
                format_verdict(
                    f"{name}: {uplink_codec} reaches the target no later than the best single codec", holds, evidence
                ),
                results[name, uplink_codec][0].note,
            ]
    return outcome
