"""Erases a node's expired captured requests in a child process, so that the daemon needs no SQLite."""

from __future__ import annotations

import logging
from pathlib import Path

from fog_agent.daemon.run_in_child import call_in_child
from fog_common.disclosure import Problem

log = logging.getLogger(__name__)


def expire_in_child(state_dir: Path) -> None:
    """Erase the expired rows of all models, wait until that is done, and log what has failed."""
    problems = call_in_child(_expire, str(state_dir))
    if isinstance(problems, Problem):
        problems = [f"captured requests cannot be checked for their age: {problems}"]
    for problem in problems:
        log.warning("%s", problem)


def _expire(state_dir: str) -> list[str]:
    from fog_agent.shared.capture_store import expire_stores

    return expire_stores(Path(state_dir))
