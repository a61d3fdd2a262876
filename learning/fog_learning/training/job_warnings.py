"""Collects warnings in the child process that runs a Learner.

They are sent to the parent process, the job's worker, with the reply to its current request. They end up in the job's
status (ADR 77).
"""

from __future__ import annotations

from fog_common.disclosure import Problem, as_problem

_pending: dict[str, Problem] = {}


def warn(text: str) -> None:
    """Report something that does not stop the job.

    A job with privacy protection shows the warning only if `text` is a Problem, a string that carries a wording which
    is safe to publish (see `fog_common.disclosure`). Pass a plain string if the node's training data determines whether
    the warning is raised, because its mere presence would then reveal something.
    """
    _pending[str(text)] = as_problem(text)


def take_warnings() -> list[Problem]:
    """Return the warnings since the last call."""
    taken = list(_pending.values())
    _pending.clear()
    return taken
