"""A simulated fleet whose three nodes all name the same pumps, and follow the roles that they are given."""

from __future__ import annotations

from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_agent.sources.base import MachineHealth, SensorHealth
from fog_agent.worker.events.roles import SourceRoles
from fog_common.wire.api.requests import ListMachines
from fog_common.wire.serving.takeover import NamedSource
from support.learning_fleet import LearningWorld
from support.watched_fleet import PUMP_MODEL, Pumps, WatchedWorld, WatchingNode

NODES = ("node-1", "node-2", "node-3")
WINDOW_S = 4.0
SHARED_SOURCE = {"pump": NamedSource(origin="plant")}


def roles_of(worker, earlier: SourceRoles) -> SourceRoles:
    desired = worker.core.desired if worker.core.host else None
    by_name = (desired.deployment.machine_roles or {}).get("pump") if desired else None
    return earlier if by_name == earlier.by_name else SourceRoles(by_name)


def report_role_states(patch, nodes):
    """Let each node's serving worker report the `role_states` of its pumps."""
    on_state, reported = AgentCore.on_worker_state, {}

    def with_role_states(core, job, state, urgent, now):
        node = nodes.get(core.node)
        is_serving = node and node.service and node._worker is node.serving_worker() and node._worker.job == job
        states = {"pump": node.pumps.role_states} if is_serving and node.pumps.roles.by_name is not None else UNSET
        urgent, reported[core.node, job] = urgent or states != reported.get((core.node, job), UNSET), states
        on_state(core, job, replace(state, role_states=states), urgent, now)

    patch.setattr(AgentCore, "on_worker_state", with_role_states)


class SharedPumps(Pumps):
    """Stands in for a feed. A machine is live once the worker has read it for a window."""

    def __init__(self, owner, plant):
        super().__init__()
        self.owner, self.plant = owner, plant
        self.out_of_reach = set()
        self.role_states = {}
        self._worker, self._read_since = None, {}

    def condition(self):
        machines = {name: each for name, each in self._health.machines.items() if not self.roles.mutes(name)}
        machines = {name: each for name, each in machines.items() if self.plant[name] or name not in self.forgotten_at}
        return SensorHealth(state="live", machines=machines), PUMP_MODEL

    def answer(self, now):
        worker = self.owner.serving_worker()
        if worker is not self._worker:
            self._worker, self._read_since = worker, {}
        desired = worker.core.desired if worker.core.host else None
        self.roles = roles_of(worker, self.roles)
        heard = {name for name, score in self.plant.items() if score and name not in self.out_of_reach and desired}
        self._read_since = {name: self._read_since.get(name, now) for name in heard - self.roles.standing_by}
        live = {name for name, since in self._read_since.items() if now >= since + WINDOW_S}
        states = {name: "live" if name in live else "connecting" if name in heard else "silent" for name in self.plant}
        machines = {name: MachineHealth(state if desired else "connecting") for name, state in states.items()}
        self._health = SensorHealth(state="live", machines=machines)
        self.role_states = self.roles.states(self._health, live, heard)
        self.scores = {name: self.plant[name] for name in sorted(live - self.roles.muted)}
        super().answer(now)


class TakeoverWorld(WatchedWorld):
    """`plant` has the score of each pump."""

    def __init__(self, patch, folder, machines="abcdef", **profiles):
        self.plant = dict.fromkeys(machines, 0.1)
        self._profiles = profiles
        super().__init__(patch, folder)
        self.wait(10.0)

    def _make_nodes(self, patch, folder):
        nodes = {name: WatchingNode(self.nodes[name], folder / name) for name in NODES}
        for name, watching in nodes.items():
            watching.pumps = SharedPumps(watching, self.plant)
            facts = {"named_sources": SHARED_SOURCE}
            self.nodes[name].profile = replace(
                self.nodes[name].profile, **facts | self._profiles.get(name.replace("-", "_"), {})
            )
        report_role_states(patch, nodes)
        return nodes

    def watchers(self, machine):
        """Return the nodes that really publish the machine's answers, whatever the coordinator believes."""
        return [name for name, each in self.watching.items() if each.service and machine in each.pumps.scores]

    def holders(self):
        return {machine: "+".join(self.watchers(machine)) for machine in self.plant}

    def machines(self):
        return {each.machine.rpartition("/")[2]: each for each in self.coordinator.ask(ListMachines()).machines}

    def follow(self, machine, seconds):
        """Return the machine's watchers in each second."""
        seen = []
        for _ in range(seconds):
            self.kernel.run(self.kernel.now + 1)
            seen.append("+".join(self.watchers(machine)))
        return seen


class SharedLearningWorld(LearningWorld):
    """node-1 and node-2 both name the pumps a and b, and really learn them."""

    def __init__(self, patch, folder):
        super().__init__(patch, folder)
        report_role_states(patch, self.watching)

    def add_node(self, name, machines):
        self.nodes[name].profile = replace(self.nodes[name].profile, named_sources=SHARED_SOURCE)
        super().add_node(name, "ab")
        node = self.watching[name]
        node.pumps.answer = partial(self._answer, node)

    @staticmethod
    def _answer(node, now):
        pumps = node.pumps
        roles = pumps.roles = roles_of(node.serving_worker(), pumps.roles)
        pumps._rows = {name: rows for name, rows in pumps._rows.items() if not roles.mutes(name)}
        health = SensorHealth(state="live", machines=dict.fromkeys(node.modes, MachineHealth("live")))
        pumps.role_states = roles.states(health, node.modes, node.modes)
        node._readings = [each for each in node._readings if not roles.mutes(each.machine)]
        node._answer(now)
