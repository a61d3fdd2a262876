"""Constants that exist only for programs that import them by their old names (`fog_common.compat.aliases`)."""

from __future__ import annotations

from typing import Final

OP_FAMILIES: Final = ("train", "average", "evaluate", "consensus", "split", "other")
"""Values of the label `op` in jobs that train."""
REFUSED_UPDATES: Final = {
    "late_updates": "late",
    "repeated_updates": "repeated",
    "bad_updates": "bad",
    "troubled_updates": "troubled",
    "late_rows": "late",
    "troubled_steps": "troubled",
}
"""Maps the name of a worker's counter to its value of the label `reason`."""
