"""Collects warnings in a Learner's process.

They are sent with the reply to the current call, and end up in the job's status (ADR 77).
"""

from __future__ import annotations

from fog_common.disclosure import Problem, as_problem

_pending: dict[str, Problem] = {}


def warn(text: str) -> None:
    """Report something that does not stop the job.

    A private job shows the warning only if `text` has a public form (see `fog_common.disclosure`). Do not give it one
    if the node's rows determine whether the warning is raised.
    """
    _pending[str(text)] = as_problem(text)


def take_warnings() -> list[Problem]:
    """Return the warnings since the last call."""
    taken = list(_pending.values())
    _pending.clear()
    return taken
