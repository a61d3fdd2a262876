"""Keeps the warnings of a job's nodes about problems that do not stop the job (ADR 77).

The coordinator stores them in `Job.warnings`, which maps each text to the nodes that have reported it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from fog_common.wire.text import mask_paths_and_numbers, printable
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.problem_texts import merge_similar_problems

MAX_LENGTH: Final = 1000
MAX_PER_NODE: Final = 8
"""The most warnings kept per node, so that one node cannot crowd out those of the others."""
MAX_SIMILAR: Final = 4
"""The most texts kept that differ only in numbers and paths. Further nodes are listed under the first of them."""
MAX_TEXTS: Final = 64
"""The most texts kept per job, apart from those that resemble one that is kept already."""


def record_warnings(job: Job, node: str, texts: Iterable[str]) -> list[str]:
    """Keep a node's warnings with the job, and return those that the node had not reported before."""
    new_warnings = []
    for raw_text in texts:
        text = printable(raw_text, MAX_LENGTH)
        reported = [warning for warning, nodes in job.warnings.items() if node in nodes]
        if not text or text in reported or len(reported) >= MAX_PER_NODE:
            continue
        similar = [
            warning for warning in job.warnings if mask_paths_and_numbers(warning) == mask_paths_and_numbers(text)
        ]
        stored_text = similar[0] if text not in similar and len(similar) >= MAX_SIMILAR else text
        if stored_text not in reported and (similar or len(job.warnings) < MAX_TEXTS):
            job.warnings.setdefault(stored_text, []).append(node)
            new_warnings.append(text)
    return new_warnings


def warning_lines(job: Job) -> tuple[str, ...]:
    """Return 'NODES: TEXT' for each warning."""
    return tuple(merge_similar_problems((node, text) for text, nodes in job.warnings.items() for node in sorted(nodes)))
