"""Jobs with the Learners in support/learners."""

from __future__ import annotations

from pathlib import Path
from typing import Any

PROJECT = Path(__file__).with_name("learners")


def learner_spec(factory: str = "linear:Linear", learner: dict[str, Any] | None = None, **job: Any) -> dict[str, Any]:
    section = {"import": factory, "project": str(PROJECT), **(learner or {})}
    return {"name": "own", "method": {"name": "fedavg"}, "learner": section, "train": {"rounds": 3}, **job}


def faulty_spec(how: str, since: int = 0, timeout_s: float = 600.0, **job: Any) -> dict[str, Any]:
    return learner_spec("faulty:Faulty", {"arguments": {"how": how, "since": since}, "timeout_s": timeout_s}, **job)


def line_of(text: str) -> str:
    """'faulty.py:N' of the line that holds the text."""
    lines = (PROJECT / "faulty.py").read_text().splitlines()
    return f"faulty.py:{next(number for number, line in enumerate(lines, 1) if text in line)}"
