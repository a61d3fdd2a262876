"""Rules on the product's source. They share a file so that one process parses the source, once."""

from __future__ import annotations

import ast
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from typing import Final

import pytest

from fog_learning.core.registry import METHODS
from support.source import ROOT, deploy_modules, find_cycles, imports, imports_in, product_modules

# -- imports: TYPE_CHECKING blocks and imports inside functions count as edges --

KNOWN: Final[tuple[tuple[str, ...], ...]] = ()
"""Import cycles that are still tolerated. The list only shrinks."""
OF_ONE_METHOD: Final = ("fog_lab.papers", "fog_testkit.campaigns", "fogctl.marl_replay")
"""The experiments of a paper, the oracles of the fault campaign and the replay of a team are each about one method."""


def method_at(module: str) -> str:
    """The method in whose folder the module lies; "" outside."""
    parts = module.split(".")
    return parts[2] if parts[:2] == ["fog_learning", "methods"] and len(parts) > 2 and parts[2] in METHODS else ""


def test_there_are_no_import_cycles() -> None:
    found = find_cycles({module: {name for name, _ in imports(module)} for module in product_modules()})
    new = [cycle for cycle in found if tuple(cycle) not in KNOWN]
    assert not new, (
        f"import circle between {' and '.join(new[0])}: move what both need into a module of its own, which both import"
    )
    gone = [cycle for cycle in KNOWN if list(cycle) not in found]
    assert not gone, f"the circle {' and '.join(gone[0])} is gone: remove its line from KNOWN in this file"


def test_cycles_are_found_whatever_their_length() -> None:
    edges = {"a": {"b"}, "b": {"c"}, "c": {"a", "d"}, "d": set(), "e": {"f", "d"}, "f": {"e"}}
    assert find_cycles(edges) == [["a", "b", "c"], ["e", "f"]]
    assert find_cycles({"a": {"b"}, "b": {"c"}, "c": set()}) == []


def test_edges_for_type_checkers_and_inside_functions_are_seen() -> None:
    edges = {module: {name for name, _ in imports(module)} for module in product_modules()}
    assert "foglearn.fleet.local_fleet" in edges["fogctl.commands.demo"], "an import inside a function"
    assert sum(len(names) for names in edges.values()) > 500


def test_no_module_outside_a_methods_folder_imports_it() -> None:
    """The migration of old checkpoints knows the fields of five methods, so that all conversions stand in one place."""
    edges = {
        module: imports(module)
        for module in product_modules()
        if not module.startswith((*OF_ONE_METHOD, "fog_learning.migrations"))
    }
    edges |= {name: set(imports_in(script.tree)) for name, script in deploy_modules().items()}
    inward = {(module, name) for module, names in edges.items() for name, _ in names if method_at(name)}
    assert inward, "the files of a method import each other"
    assert {(module, name) for module, name in inward if method_at(module) != method_at(name)} == set(), (
        "ask the job's `Method` descriptor"
    )


# -- purity: pure code uses only seeded randomness and does no I/O --

CONTRACTS: Final = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
PURE: Final = next(contract for contract in CONTRACTS if contract["name"] == "machines are pure")
SHELL: Final = "fog_coordinator.shell"
READS: Final = {"common/fog_common/config/reader.py": ["open()"]}
"""Modules that pure ones import for something else than the call named here (config: the checks of values)."""
IO_BUILTINS: Final = {"open", "print", "input", "breakpoint", "exec", "eval"}


def is_ops(module: str) -> bool:
    return "ops" in module.split(".")[-2:] and module.startswith(
        ("fog_learning.methods", "fog_learning.protocols", "fog_learning.methods")
    )


def pure_modules() -> list[str]:
    sources = PURE["source_modules"]
    return [
        name
        for name in product_modules()
        if any(name == source or name.startswith(f"{source}.") for source in sources) and not is_ops(name)
    ]


def pure_closure() -> set[str]:
    """The pure modules and all of the product that they import, directly or not."""
    found, ahead = set(), set(pure_modules())
    while ahead:
        found |= ahead
        ahead = {name for module in ahead for name, _ in imports(module)} - found
    return found


def impure(tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Yield (line, name) for each use of unseeded randomness and each call of a builtin that does I/O."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module == "random":
            yield from ((node.lineno, f"random.{alias.name}") for alias in node.names if alias.name != "Random")
        if (
            isinstance(node, ast.Attribute)
            and isinstance(node.value, ast.Name)
            and node.value.id == "random"
            and node.attr != "Random"
        ):
            yield node.lineno, f"random.{node.attr}"
        if isinstance(node, ast.Call):
            called = (
                node.func.attr
                if isinstance(node.func, ast.Attribute)
                else node.func.id
                if isinstance(node.func, ast.Name)
                else ""
            )
            if called == "Random" and not node.args:
                yield node.lineno, "Random() without a seed"
            if isinstance(node.func, ast.Name) and called in IO_BUILTINS:
                yield node.lineno, f"{called}()"


def test_the_contract_names_all_of_the_coordinator_but_its_shell() -> None:
    parts = {".".join(name.split(".")[:2]) for name in product_modules() if name.startswith("fog_coordinator.")}
    assert parts - set(PURE["source_modules"]) == {SHELL}


def test_the_contract_names_whole_packages_and_follows_imports() -> None:
    whole = {
        "fog_common.runtime",
        "fog_common.transfer",
        "fog_common.wire",
        "fog_learning.protocols.rounds",
        "fog_learning.protocols.consensus",
        "fog_learning.protocols.tree",
        "fog_learning.methods",
    }
    assert whole | {"fog_agent.daemon.core", "fog_agent.worker.core"} <= set(PURE["source_modules"])
    assert not PURE.get("allow_indirect_imports")
    assert PURE["ignored_imports"] == ["fog_learning.**.ops -> **", "fog_learning.**.ops.* -> **"]
    assert not [name for name in pure_closure() if is_ops(name)], "a machine names an op, and never imports it"
    assert {"torch", "numpy", "socket", "threading", "time"} <= set(PURE["forbidden_modules"])


def test_pure_code_uses_only_seeded_randomness_and_no_io() -> None:
    names = pure_closure()
    assert {
        "fog_agent.daemon.supervisor",
        "fog_agent.daemon.heartbeat_timing",
        "fog_agent.daemon.supervised_job",
        "fog_agent.worker.hosting",
    } <= names
    modules = [product_modules()[name] for name in sorted(names)]
    found = {module.path: calls for module in modules if (calls := [what for _, what in impure(module.tree)])}
    assert found == READS, "draw with a seed; leave files and output to a shell"


def test_pure_code_and_the_shipped_methods_load_without_heavy_libraries() -> None:
    heavy = ("torch", "numpy", "paho", "sqlalchemy", "safetensors", "sklearn")
    program = (
        "import importlib, sys\n"
        f"for name in {pure_modules()!r}: importlib.import_module(name)\n"
        "from fog_learning.core.registry import METHODS\n"
        "METHODS.load_all()\n"
        f"print([name for name in {heavy!r} if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "[]"


def test_the_purity_checker_finds_unseeded_randomness_and_io() -> None:
    source = (
        "import random\nfrom random import choice\nrandom.shuffle([])\nrandom.Random()\nopen('a')\n"
        "random.Random(1).shuffle([])\n"
    )
    assert [line for line, _ in sorted(impure(ast.parse(source)))] == [2, 3, 4, 5]


# -- the wall clock: a Pi has no battery for one, so it may be wrong by any amount, or be set at any time --

WALL = {"time.time", "time.time_ns", "time.ctime", "time.localtime", "time.gmtime", "time.strftime"}
ALLOWED = {
    "coordinator/fog_coordinator/shell/service.py": {
        "time.time"
    },  # Clock: its start, and the offset for certificates and dates
    "fogctl/fogctl/commands/paper.py": {"time.strftime", "time.gmtime"},  # the date on a report
    "fogctl/fogctl/show/output.py": {"time.strftime", "time.localtime"},  # formats a time of the coordinator
    "coordinator/fog_coordinator/shell/message_text.py": {"time.localtime", "time.strftime"},  # the same, for a phone
    "fogctl/fogctl/loggers/base.py": {"datetime"},  # the same, in the name of a run
    "learning/fog_learning/training/flower/client.py": {
        "time.time"
    },  # Flower stamps a message, and the reply to it, in one process
    "sim/fog_sim/runs/store.py": {"time.time"},  # the age of files that were left behind
    "common/fog_common/bus/tls.py": {"time.time", "time.strftime"},  # whether the clock is set; the date in an error
    "coordinator/fog_coordinator/shell/lease.py": {"datetime"},  # a duration
    "coordinator/fog_coordinator/shell/object_store.py": {"datetime"},  # the same
    "common/fog_common/identity/authority.py": {"datetime"},  # the dates in certificates, which are given
    "common/fog_common/identity/certificate_check.py": {
        "time.time",
        "time.gmtime",
        "time.strftime",
    },  # the end of a certificate, in a check
    "agent/fog_agent/commands/enrolment.py": {"time.time"},  # the words for a line that the broker refuses
    "agent/fog_agent/commands/join.py": {"time.time"},  # whether the new certificate has expired
    "agent/fog_agent/daemon/service.py": {
        "time.time",
        "time.localtime",
    },  # reported in heartbeats, for `fogctl doctor`; the hours of training
    # the time of a frame, a photo or a reading, for its event
    **{
        f"agent/fog_agent/sources/{name}.py": {"time.time"}
        for name in ("frame_reader", "photo_folder", "sensor/source")
    },
    "agent/fog_agent/worker/timestamps.py": {
        "datetime",
        "time.gmtime",
        "time.strftime",
        "time.time",
    },  # the time of an event or a flat answer
    "agent/fog_agent/worker/events/publisher.py": {"time.time"},  # the time of a status
    "agent/fog_agent/daemon/recording/writers.py": {"datetime"},  # formats the time of a reading
    "agent/fog_agent/worker/monitor/drift_references.py": {"time.time"},  # the time of day, also across a restart
    "agent/fog_agent/worker/labelling/service.py": {"time.time"},  # whether a labeller's certificate has expired
    "api/foglearn/demo/plant.py": {"time.time"},  # the made-up pump stamps its readings
    "agent/fog_agent/sources/folder_index.py": {"time.time_ns"},  # compared with the times of files
    "agent/fog_agent/shared/capture_store.py": {"time.time"},  # the age of captured rows, as in the next line
    "agent/fog_agent/worker/monitor/sampling.py": {"time.time"},
    "agent/fog_agent/shared/withheld_errors.py": {"time.time"},  # the date of an error, for `fog-agent check`
    "agent/fog_agent/commands/capture.py": {"time.strftime", "time.localtime"},  # their list
    "fogctl/fogctl/commands/doctor.py": {"time.time"},  # compared with the other clocks
    "fogctl/fogctl/commands/enroll.py": {"time.time"},  # whether new certificates would have expired
    "api/foglearn/fleet/identities.py": {"time.time"},  # the end of a new certificate
    **{f"api/foglearn/fleet/{name}.py": {"time.time"} for name in ("ca_folder", "ca_change")},  # the same
    "coordinator/fog_coordinator/shell/broker_certificates.py": {"time.time"},  # whether a certificate ends soon
    "coordinator/fog_coordinator/shell/journal.py": {"time.time"},  # a warning lasts a day, on both coordinators
    "fogctl/fogctl/commands/operators.py": {"time.strftime", "time.localtime"},  # formats a time of the coordinator
    "fogctl/fogctl/commands/nodes.py": {"time.gmtime", "time.strftime"},  # formats the end of a certificate
    "learning/fog_learning/data/tables/reader/times.py": {"datetime"},  # reads the timestamps in a table
    "learning/fog_learning/data/tables/reader/records.py": {"datetime"},  # the durations in a workbook
    "learning/fog_learning/data/requests/dataframes.py": {"datetime"},  # the timestamps in a DataFrame
    "api/foglearn/log_replay/series_replay.py": {"datetime"},  # the offset of a local time in a log
}


def reads(tree: ast.Module) -> set[str]:
    """Names of what reads the wall clock in a source file."""
    found = set()
    for node in ast.walk(tree):
        if (
            isinstance(node, ast.Attribute)
            and isinstance(node.value, ast.Name)
            and f"{node.value.id}.{node.attr}" in WALL
        ):
            found.add(f"{node.value.id}.{node.attr}")
        elif isinstance(node, ast.ImportFrom) and node.module == "time":
            found |= {f"time.{name.name}" for name in node.names} & WALL
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names = [node.module or ""] if isinstance(node, ast.ImportFrom) else [name.name for name in node.names]
            found |= {name for name in names if name == "datetime"}
    return found


@pytest.mark.thorough
def test_only_the_listed_modules_read_the_wall_clock():
    found = {module.path: read for module in product_modules().values() if (read := reads(module.tree))}
    assert found == ALLOWED
