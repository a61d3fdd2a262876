"""Warnings of a Learner's process about its job. They travel with the answer to the running call, and reach the job's status (ADR 77)."""

from __future__ import annotations

from fog_common.disclosure import Problem, as_problem

_pending: dict[str, Problem] = {}


def warn(text: str) -> None:
    """Report something that does not stop the job.

    A private job shows it only if `text` has a public form (`fog_common.disclosure`). Give it none if the rows decide whether it is reported.
    """
    _pending[str(text)] = as_problem(text)


def take_warnings() -> list[Problem]:
    """Return the warnings since the last call."""
    taken = list(_pending.values())
    _pending.clear()
    return taken
