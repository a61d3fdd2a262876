"""Metric constants that foglearn no longer uses, kept for users' programs that still import them.

`fog_common.compat.aliases` redirects their old import paths here.
"""

from __future__ import annotations

from typing import Final

OP_FAMILIES: Final = ("train", "average", "evaluate", "consensus", "split", "other")
"""Values of the Prometheus label `op`, the kind of tensor computation, in training jobs."""
REFUSED_UPDATES: Final = {
    "late_updates": "late",
    "repeated_updates": "repeated",
    "bad_updates": "bad",
    "troubled_updates": "troubled",
    "late_rows": "late",
    "troubled_steps": "troubled",
}
"""Maps a worker's counter of model updates (or parts of them) that were not aggregated to the label `reason`.

`bad` means invalid, and `troubled` means that the trainer reported a problem.
"""
