"""The one table of names that an earlier release had: modules, names in modules, and keys of files. Rows are never removed.

`fog_common.deprecation` and `fog_common.config` read it only when a name is not found. docs/reference/compatibility.md says how to add a row.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple


class Kept(NamedTuple):
    """A name without an equal today, whose old behaviour is kept at `place`. instead: what new code uses."""

    place: str
    instead: str


class Gone(NamedTuple):
    """A name that cannot work any more. advice: what to do, for the ImportError."""

    advice: str


Rewrite = Callable[[Any, dict[str, Any]], dict[str, Any]]
"""(value of an old key, the rest of its section) -> today's keys with the same meaning. ValueError says why there are none."""


def _moved(old: str, new: str, names: str) -> dict[str, str]:
    return {f"{old}.{name}": f"{new}.{name}" for name in names.split()}


MODULES: Final[dict[str, str]] = {
    "fog_agent.opqueue": "fog_agent.worker.opqueue",
    "fog_agent.spawner": "fog_agent.process.spawner",
    "fog_agent.spawning": "fog_agent.process.forked",
    "fog_agent.state": "fog_agent.node.state",
    "fog_agent.store": "fog_agent.worker.store",
    "fog_agent.tether": "fog_common.program.tether",
    "fog_common.acks": "fog_common.runtime.acks",
    "fog_common.copies": "fog_common.runtime.copies",
    "fog_common.effects": "fog_common.runtime.effects",
    "fog_common.energy.radios": "fog_common.energy.hardware",
    "fog_common.envelope": "fog_common.program.envelope",
    "fog_common.exposition": "fog_common.telemetry.exposition",
    "fog_common.fetches": "fog_common.runtime.fetches",
    "fog_common.host": "fog_common.runtime.host",
    "fog_common.machine": "fog_common.runtime.machine",
    "fog_common.mail": "fog_common.runtime.mail",
    "fog_common.metrics": "fog_common.telemetry.metrics",
    "fog_common.notify": "fog_common.program.notify",
    "fog_common.pages": "fog_common.telemetry.pages",
    "fog_common.saves": "fog_common.runtime.saves",
    "fog_common.shelf": "fog_common.runtime.shelf",
    "fog_common.table": "fog_common.runtime.table",
    "fog_common.unheard": "fog_common.runtime.unheard",
    "fog_coordinator.alike": "fog_coordinator.lifecycle.alike",
    "fog_coordinator.app": "fog_coordinator.shell.app",
    "fog_coordinator.budgets": "fog_coordinator.accounts.budgets",
    "fog_coordinator.config": "fog_coordinator.shell.config",
    "fog_coordinator.journal": "fog_coordinator.shell.journal",
    "fog_coordinator.results": "fog_coordinator.shell.results",
    "fog_coordinator.scrape": "fog_coordinator.shell.scrape",
    "fog_coordinator.tallies": "fog_coordinator.state.counts",
    "fog_learning.jobfile": "fog_learning.job.reading",
    "fog_learning.methods.agreement": "fog_learning.clusters.agreement",
    "fog_learning.methods.alarm": "fog_learning.rounds.alarm",
    "fog_learning.methods.demands": "fog_learning.costs.demands",
    "fog_learning.methods.fcddt_front": "fog_learning.methods.fcddt.front",
    "fog_learning.methods.mixing": "fog_learning.clusters.mixing",
    "fog_learning.methods.needs": "fog_learning.costs.demands",
    "fog_learning.methods.rounds": "fog_learning.rounds.closing",
    "fog_sim.chaos": "fog_sim.campaign.chaos",
    **{
        f"fogctl.{name}": f"foglearn.{name}"
        for name in ("client", "files", "fleet", "following", "inference", "module_source", "result", "settings", "signer", "silence")
    },
    "fogctl.doctor": "fogctl.verbs.doctor",
    "fogctl.local_fleet": "foglearn.fleet.local_fleet",
    "fogctl.methods": "fogctl.verbs.methods",
    "fogctl.models": "fogctl.verbs.models",
    "fogctl.nodes": "fogctl.verbs.nodes",
    "fogctl.output": "fogctl.show.output",
    "fogctl.tap": "foglearn.fleet.tap",
    "fogctl.topology": "fogctl.verbs.topology",
    "fogctl.validate": "fogctl.verbs.validate",
}
"""A module that no longer exists -> the module that has its names. The row of a package holds for all modules inside it."""

NAMES: Final[dict[str, str | Kept | Gone]] = {
    **_moved("fog_agent.worker", "fog_agent.worker.core", "LEAST_S REPORT_S"),
    **_moved("fog_agent.worker", "fog_agent.worker.threads", "MEMORY_S Worker main"),
    "fog_agent.worker.RETRY_SAVE_S": Gone("the worker has no such setting; remove the import"),
    "fog_agent.worker.Workbench": "fog_learning.backend.base.Backend",
    "fog_common.energy.model.JoulesPerByte": Kept("fog_common.energy.deprecated.JoulesPerByte", "fog_common.energy.hardware.RADIOS"),
    "fog_common.energy.model.modelled": Kept("fog_common.energy.deprecated.modelled", "EnergyConfig.model(tier).work(...)"),
    **{
        f"fog_common.energy.radios.{name}": Kept(f"fog_common.energy.deprecated.{name}", f"fog_common.energy.hardware.{new}")
        for name, new in {"LTE": "LTE", "OLD_WIFI": "OLD_WIFI", "WIFI": "WIFI", "Radio": "Radio", "radio": "Radio"}.items()
    },
    **_moved("fog_common.machine", "fog_common.runtime.walk", "map_refs refs_in"),
    "fog_common.metrics.OP_FAMILIES": Gone("each op names its family; see fog_learning.ops.row.Op"),
    "fog_common.metrics.REFUSED_UPDATES": Gone("a Measure names its reason; see fog_common.telemetry.metrics.Reason"),
    **_moved(
        "fog_learning.job",
        "fog_learning.job.sections",
        "Budgets Count Data Evaluation Fraction Layer MAX_NODES Nodes NotNegative Partition Placing Positive Privacy Resources Select Stragglers "
        "Topology Train job_spec",
    ),
    **_moved("fog_learning.job", "fog_learning.job.checks", "check refuse_idle"),
    "fog_learning.job.Job": "fog_learning.job.sections.JobFile",
    "fog_learning.job.Weights": "fog_learning.job.sections.Prices",
    "fog_learning.job.check_topology": "fog_learning.job.checks._check_topology",
    "fog_learning.methods.needs.NEEDS": Kept("fog_learning.deprecated.NEEDS", "fog_learning.methods.METHODS[name].demands"),
    "fog_learning.methods.needs.Needs": Kept("fog_learning.deprecated.Needs", "the type of fog_learning.methods.base.Method.demands"),
    "fog_learning.methods.needs.centralized": "fog_learning.methods.centralized.demands.demands",
    "fog_learning.methods.needs.fcddt": "fog_learning.methods.fcddt.demands.demands",
    "fog_learning.methods.needs.fedavg": "fog_learning.star.demands.demands",
    "fog_sim.chaos.MAX_BACKLOG": "fog_sim.campaign.inspector.MAX_BACKLOG",
    "fog_sim.chaos.Outcome": "fog_sim.campaign.inspector.Played",
    "fog_sim.links.Link": Kept("fog_sim.deprecated.Link", "fog_sim.links.LinkModel"),
    "fogctl.following.follow": "fogctl.watching.follow",
    "fogctl.result.written_lines": "fogctl.show.written.written_lines",
}
"""A name that was renamed, or is not in the module that MODULES gives -> where it is. A module that still exists needs `deprecation.old_names`."""


def _amount(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= 0:
        raise ValueError("expected a number ≥ 0")
    return float(value)


def _flat_radio(joules_per_byte: Any) -> dict[str, float]:
    return dict.fromkeys(("send_j", "receive_j"), _amount(joules_per_byte))


JOULES_PER_BYTE: Final = {"lan": 1e-8, "wifi": 1.7e-6, "lte": 2.0e-6}
"""Defaults of `energy.joules_per_byte`."""


def _agent_link(by_link: Any, energy: dict[str, Any]) -> dict[str, Any]:
    if not isinstance(by_link, dict) or by_link.keys() - JOULES_PER_BYTE.keys():
        raise ValueError("expected a mapping with the keys lan, lte, wifi")
    link = energy.get("link", "lan")
    if not isinstance(link, str) or link not in JOULES_PER_BYTE:
        raise ValueError("this deprecated key needs link: lan, lte or wifi; remove it")
    return {"link": {name: _flat_radio(joules) for name, joules in (JOULES_PER_BYTE | by_link).items()}[link]}


def _agent_core(joules_per_flop: Any, energy: dict[str, Any]) -> dict[str, Any]:
    raise ValueError("only a --links file has this key; for an agent write core_w, the joules per FLOP times the FLOP/s of one core")


def _simulated_link(joules_per_byte: Any, link: dict[str, Any]) -> dict[str, Any]:
    if "radio" in link:
        raise ValueError("radio replaces this deprecated key; remove one of the two")
    return {"radio": _flat_radio(joules_per_byte)}


def _simulated_core(joules_per_flop: Any, node: dict[str, Any]) -> dict[str, Any]:
    if "core_w" in node:
        raise ValueError("core_w replaces this deprecated key; remove one of the two")
    flops = node.get("flops", 4e9)
    if not isinstance(flops, int | float) or not flops > 0:
        raise ValueError("this key needs flops, a number > 0")
    return {"core_w": _amount(joules_per_flop) * flops}


KEYS: Final[dict[str, dict[str, str | Rewrite]]] = {
    "fog_common.energy.model.EnergyConfig": {"joules_per_byte": _agent_link, "joules_per_flop": _agent_core},
    "fog_sim.links.LinkModel": {"joules_per_byte": _simulated_link},
    "fog_sim.links.NodeModel": {"joules_per_flop": _simulated_core},
}
"""The struct of a section, by its present name -> an old key -> its new name, or how to rewrite it."""
