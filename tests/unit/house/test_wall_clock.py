"""Nothing depends on the wall clock: a Pi has no battery for one, and it may be wrong by any amount, or be set at any time."""

from __future__ import annotations

import ast

from support.source import product

WALL = {"time.time", "time.time_ns", "time.ctime", "time.localtime", "time.gmtime", "time.strftime"}
ALLOWED = {
    "coordinator/fog_coordinator/shell/service.py": {"time.time"},  # Clock: read once, at the start, and never believed against the journal
    "fogctl/fogctl/verbs/paper.py": {"time.strftime", "time.gmtime"},  # the date on a report
    "fogctl/fogctl/show/output.py": {"time.strftime", "time.localtime"},  # formats a time of the coordinator
    "fogctl/fogctl/loggers/base.py": {"datetime"},  # the same, in the name of a run
    "sim/fog_sim/runs/store.py": {"time.time"},  # the age of files that were left behind
    "common/fog_common/bus/tls.py": {"time.time", "time.strftime"},  # whether the clock is set; the date in an error
    "common/fog_common/identity/authority.py": {"datetime"},  # the dates in certificates, which are given
    "common/fog_common/identity/findings.py": {"time.time", "time.gmtime", "time.strftime"},  # the end of a certificate, in a check
    "agent/fog_agent/identity/asking.py": {"time.time", "time.gmtime", "time.strftime"},  # the words for a line that the broker refuses
    "fogctl/fogctl/fleet/identities.py": {"time.time"},  # the end of a new certificate
    "fogctl/fogctl/verbs/nodes.py": {"time.gmtime", "time.strftime"},  # formats the end of a certificate
}


def reads(tree: ast.Module) -> set[str]:
    """Names of what reads the wall clock in a source file."""
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and f"{node.value.id}.{node.attr}" in WALL:
            found.add(f"{node.value.id}.{node.attr}")
        elif isinstance(node, ast.ImportFrom) and node.module == "time":
            found |= {f"time.{name.name}" for name in node.names} & WALL
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names = [node.module or ""] if isinstance(node, ast.ImportFrom) else [name.name for name in node.names]
            found |= {name for name in names if name == "datetime"}
    return found


def test_only_the_coordinators_clock_reads_the_wall_clock():
    found = {module.path: read for module in product().values() if (read := reads(module.tree))}
    assert found == ALLOWED
