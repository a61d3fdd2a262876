"""A simulated fleet that tests control as an operator would, by requests to the coordinator. Its time is virtual."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from fog_sim.costs import OpenBackend
from fog_sim.faults import Fault, FaultKind, Schedule
from fog_sim.shape import flat_fleet
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend


def spec(name: str = "a", rounds: int = 8, **sections: Any) -> dict[str, Any]:
    """Return a small training job. `sections` replace its top-level keys."""
    return {**chaos.JOB, "name": name, "train": {"rounds": rounds}, **sections}


class OperatedFleet(Simulation):
    """A simulation with shortcuts for requests, waiting and faults. With `sealed`, jobs' messages are encrypted."""

    def __init__(self, nodes: int = 3, backend: OpenBackend = standin_backend, sealed: bool = False) -> None:
        super().__init__((*flat_fleet(nodes), chaos.CLOUD_2), chaos.SLOW, backend, seed=1, sealed=sealed)

    def request(self, command: str, **arguments: Any) -> Any:
        """Send a request that must succeed, and return the body of the reply."""
        reply = self.coordinator.request(command, **arguments)
        assert not reply.exit_code, reply.error
        return reply.body

    def expect_refusal(self, command: str, **arguments: Any) -> str:
        """Send a request that the coordinator must refuse, and return its error message."""
        reply = self.coordinator.request(command, **arguments)
        assert reply.exit_code == 4
        return reply.error

    def wait(self, seconds: float) -> None:
        """Advance the virtual time, and check that the coordinator's state is consistent."""
        self.kernel.run(self.kernel.now + seconds)
        assert self.coordinator.core is not None and self.coordinator.core.validate_state() == []

    def wait_until(self, condition: Callable[[], object]) -> None:
        limit = self.kernel.now + 200.0
        while not condition():
            self.wait(0.25)
            assert self.kernel.now < limit

    def start_job(self, job: dict[str, Any]) -> OperatedFleet:
        """Submit a job, and wait until it has completed three rounds."""
        name = self.submit(job)
        self.wait_until(lambda: len(self.status(name)["history"]) >= 3)
        return self

    def inject_fault(self, kind: FaultKind, node: str = "", seconds: float = 1.0) -> None:
        self.inject(Schedule([Fault(0.0, kind, node, seconds)]))
        self.wait(2.0)

    def run_to_finish(self, job: str = "a") -> dict[str, Any]:
        status = self.run(job, 300.0)
        assert status["state"] == "finished", status["line"]
        return status

    def checkpoint_holders(self, job: str = "a") -> list[str]:
        """Return the nodes that have checkpoints of the job on their disks."""
        return [name for name, node in self.nodes.items() if node.disk.records.get(job)]

    def log(self, job: str = "a") -> list[str]:
        return [event["text"] for event in self.request("job.logs", job=job, lines=500)["events"]]
