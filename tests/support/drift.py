"""Lets the nodes of a simulated fleet, which have no drift detector, carry out an operator's acceptance."""

from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_common.runtime.host.host import Host
from fog_common.wire.serving.monitoring import DriftState, MonitorState
from support.serving import ServingWorld


class DriftWorld(ServingWorld):
    """A simulated fleet whose serving nodes report the drift that the test puts in `drifts`, or else no drift.

    A node's alarm ends when a new acceptance reaches its worker. `carried_out` lists these as (node, forget).
    """

    def __init__(self, patch, **options):
        super().__init__(**options)
        self.drifts = {node: DriftState("steady", 9, 0.1, "heat", 0.0) for node in self.nodes}
        self.carried_out = []
        on_state, on_placement = AgentCore.on_worker_state, Host.on_placement

        def report_drift(core, job, state, *rest):
            monitor = MonitorState(self.drifts[core.node])
            tasks = (
                replace(task, serving=replace(task.serving, monitor=monitor)) if task.serving else task
                for task in state.tasks
            )
            on_state(core, job, replace(state, tasks=tuple(tasks)), *rest)

        def obey(host, now, desired):
            if acceptance := desired.deployment.drift_acceptance:
                (node,) = (peer.node for peer in desired.placement.tasks if peer.task == desired.deployment.task)
                if self.drifts[node].accepted != acceptance.number:
                    self.carried_out.append((node, acceptance.forget))
                    self.drifts[node] = DriftState("steady", 9, 0.1, "heat", 0.0, accepted=acceptance.number)
            on_placement(host, now, desired)

        patch.setattr(AgentCore, "on_worker_state", report_drift)
        patch.setattr(Host, "on_placement", obey)

    def report(self, drifts):
        """Let the nodes report these states, and wait until the coordinator has them."""
        self.drifts |= drifts
        self.wait(11.0)
        return self


def alarm(cause="changed"):
    """An alarm that began at 18:32 on the first day of 1970."""
    return DriftState("drifting", 9, 0.4, "heat", 3.0, cause, since=66_720.0, learning_left_s=0.0)
