"""Tells the operator what was lost with the stores that any process of the node has set aside, and clears them away."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from fog_agent.shared.alarm_policy import alarm_store_file, lesson_store_file
from fog_agent.shared.capture_config import store_file
from fog_agent.shared.policy import Policy
from fog_agent.shared.state_files import empty_set_aside, set_aside_at

KEEP_DAYS: Final = 7


def check_damaged_stores(state_dir: Path, policy: Policy, wall: float) -> str | None:
    """Return a warning that names what was lost lately, or None.

    A damaged copy holds readings or photos. So it is deleted when its warning ends, and emptied earlier if the policy
    keeps such things for a shorter time.
    """
    evidence_days = policy.alarms.evidence_days if policy.alarms else KEEP_DAYS
    stores = {
        lesson_store_file(state_dir): (
            "the tests of its confirmed faults, the samples of its alarms, and the readings of learning periods so far",
            evidence_days,
        ),
        alarm_store_file(state_dir): ("its curves, the evidence of its alarms, and any unsent alarm", evidence_days),
    }
    for model in sorted(copy.stem for copy in state_dir.glob("captured/*.damaged")):
        stores[store_file(state_dir, model)] = (f"the captured examples and labels of {model}", policy.capture.max_days)
    lost = []
    for file, (contents, max_days) in stores.items():
        if (at := set_aside_at(file)) is None:
            continue
        with suppress(OSError):
            if wall >= at + 86_400 * KEEP_DAYS:
                file.with_suffix(".damaged").unlink()
                continue
            if wall >= at + 86_400 * max_days:
                empty_set_aside(file)
        lost.append(contents)
    if not lost:
        return None
    return (
        f"it has set damaged files aside and begun new ones; if that happens again, replace its SD card or disk. "
        f"The models keep what they have learned, and this note ends after {KEEP_DAYS} days. Lost: {'; '.join(lost)}"
    )
