"""The demo's agents run on the user's own machine, so the demo shows the notes that they have withheld."""

from __future__ import annotations

from pathlib import Path

from fog_agent.shared import withheld_errors
from fog_common.disclosure import RUN_CHECK_HINT
from fogctl.commands.demo import _with_withheld_notes
from foglearn.fleet.local_fleet import LocalFleet
from support.statuses import status_of


def test_a_withheld_note_is_shown_in_full_and_once(tmp_path: Path) -> None:
    fleet = LocalFleet(tmp_path, 2)
    harmless = "agent-1, agent-2: 2 lines are left out"
    status = status_of("running", 1, notes=(f"agent-1, agent-2: … is a code; {RUN_CHECK_HINT}", harmless))
    for node in ("agent-1", "agent-2"):
        (fleet.folder / node).mkdir(parents=True, exist_ok=True)
        withheld_errors.record(fleet.folder / node, status.job, "note: -9999 is a code")
        withheld_errors.record(fleet.folder / node, status.job, "an error")
    assert _with_withheld_notes(status, fleet).notes == ("agent-1, agent-2: -9999 is a code", harmless)
