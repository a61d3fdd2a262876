"""Builds jobs for tests that train with the Learners (users' own training code) in the folder support/learners."""

from __future__ import annotations

from pathlib import Path
from typing import Any

PROJECT = Path(__file__).with_name("learners")


def learner_spec(factory: str = "linear:Linear", learner: dict[str, Any] | None = None, **job: Any) -> dict[str, Any]:
    """Return a job for the Learner `factory` (MODULE:CLASS). `learner` adds to its section, and `job` to the job."""
    section = {"import": factory, "project": str(PROJECT), **(learner or {})}
    return {"name": "own", "method": {"name": "fedavg"}, "learner": section, "train": {"rounds": 3}, **job}


def faulty_spec(how: str, since: int = 0, timeout_s: float = 600.0, **job: Any) -> dict[str, Any]:
    """Return a job whose Learner fails in the way that `how` names, from the round `since` on."""
    return learner_spec("faulty:Faulty", {"arguments": {"how": how, "since": since}, "timeout_s": timeout_s}, **job)


def line_of(text: str) -> str:
    """Return `faulty.py:N`, where N is the first line of that file that contains `text`."""
    lines = (PROJECT / "faulty.py").read_text().splitlines()
    return f"faulty.py:{next(number for number, line in enumerate(lines, 1) if text in line)}"
