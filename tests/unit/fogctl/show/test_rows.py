"""How fogctl describes the movement of samples: as planned by a dry run, and as measured after the job."""

from __future__ import annotations

from typing import Any, Final

import pytest

from fog_common.errors import ConfigError
from fog_common.wire.api.plans import DryRun, PlannedTask
from fog_common.wire.api.row_movement import RowCosts, RowFlow, RowMovementReport, RowNodeProfile
from fog_common.wire.data.consent import NodeAllowList, RowTerms, SharingNode
from fog_common.wire.facts import NodeLink
from fog_learning.protocols.offload.movement import planning
from fogctl.show.row_movement import movement_summary_rows, planned_movement_lines

SPEC: Final[dict[str, Any]] = {
    "name": "digits",
    "method": {"name": "network_aware", "local_steps": 2},
    "model": {"name": "mlp"},
    "data": {"arrive": {"intervals": 20}},
    "privacy": {"share_samples": True},
}
PLANNER: Final = PlannedTask(task="planner", role="planner", node="cloud-1", tier="cloud", site="cloud")


def lines(
    *row_s: float,
    terms: RowTerms = RowTerms(),
    tasks: tuple[PlannedTask, ...] = (PLANNER,),
    guessed: tuple[str, ...] = (),
) -> list[str]:
    """Return the plan for nodes that take `row_s` seconds per row. `terms` applies to the first node."""
    rows = tuple(
        RowNodeProfile(
            sharer=SharingNode(f"pi-{slot}", "home", RowTerms() if slot else terms),
            row_s=each,
            row_bytes=64.0,
            link=NodeLink(),
            guessed=guessed,
        )
        for slot, each in enumerate(row_s)
    )
    body = DryRun(
        **{
            "now": 0.0,
            "name": "digits",
            "method": "",
            "objective": "",
            "automatic": False,
            "rounds": 10,
            "choice": None,
            "runner_up": None,
        },
        **{"waits_for": (), "unknown": (), "note": ""},
        tasks=tasks,
        rows=rows,
    )
    return list(planned_movement_lines(SPEC, body))


def test_the_plan_shows_which_nodes_send_samples_and_the_saving():
    first, *flows, speeds, guesses = lines(0.04, 0.01, 0.01, guessed=("speed",))
    assert (
        first == "moving the samples saves 50% of their cost; modelled, with the same number of samples on each node:"
    )
    assert flows and all(line.startswith("  pi-0 sends ") for line in flows)
    assert speeds.startswith("  1000 samples take 40") and "s on pi-0, 10" in speeds
    assert guesses == "  not measured yet, guessed by tier: pi-0 (speed); pi-1 (speed); pi-2 (speed)"


def test_samples_without_consent_stay_on_their_node_in_the_plan():
    assert "  each node processes its own samples" in lines(0.02, 0.01, terms=RowTerms(rows_to=NodeAllowList()))


def test_a_job_without_a_planner_shows_no_movement():
    assert lines(0.04, 0.01, tasks=()) == []


def test_without_a_solver_the_plan_ignores_capacity_and_names_the_extra(monkeypatch: pytest.MonkeyPatch):
    def missing() -> Any:
        raise ConfigError("no solver")

    monkeypatch.setattr(planning, "flow_solver", missing)
    printed = lines(0.04, 0.04, 0.04, 0.01)
    assert "foglearn[planner]" in printed[0] and "  pi-0 sends 100% of its samples to pi-3" in printed


def test_measured_costs_stand_beside_the_planned_ones():
    costs = RowCosts(processing=3.0, sending=0.5, discarding=0.0)
    flow = RowFlow(sender="pi-1", receiver="pi-2", rows=1200)
    moved = RowMovementReport(
        flows=(flow,), sent=1200, discarded=3, measured=costs, since=3, planned=costs, measured_since=costs
    )
    text = "3.5 (processing 3, sending 0.5, discarding 0)"
    assert movement_summary_rows(moved) == [
        ("samples", "1,200 sent (pi-1 -> pi-2 1,200), 3 discarded"),
        ("their cost from round 3", text),
        ("the same as planned", text),
    ]
    assert movement_summary_rows(None) == []
