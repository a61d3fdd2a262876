"""Fault-injection harnesses for a served model that is cut into segments on several nodes.

Two nodes are entries, which take requests and compute the model's first blocks. The others are helpers, which compute
later blocks. A chain is an entry followed by the helpers that its requests pass through. FAULTY_NODE is the entry whose
chain the faults hit.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any, ClassVar, Final

from bench.chaos.serving.harness import ServingHarness
from bench.chaos.serving.model import NAME
from bench.chaos.serving.verdict import FAULTY_NODE
from fog_common.wire.api.requests import ReadJob, SubmitJob
from foglearn.demo.bad_network import Proxy, ProxyLink

SLOW_DUTY: Final = 0.01
"""The fraction of the time in which the slow entry may compute."""
SLOW_LINK_S: Final = 0.05
"""The one-way latency of a slow link."""


class ChainHarness(ServingHarness):
    """Serves a model in three segments. The entries share three helpers, of which a chain needs two."""

    AGENTS = 5
    METHOD: ClassVar[dict[str, Any]] = {"cut": "fc1,fc2"}
    PLACEMENT: ClassVar[dict[str, Any]] = {}

    def submit(self, model: str) -> None:
        entries = list(self.ports)
        helpers = [node for node in self.fleet.agents if node not in self.ports]
        spec = {
            "name": NAME,
            "method": {"name": "serve", **self.METHOD},
            "model": {"registry": model},
            "nodes": {"select": {"names": entries}},
        }
        self.client.ask(SubmitJob(spec | {"placement": {"names": helpers, **self.PLACEMENT}}))

    def inject_on_helper(self, hop: int, strike: Callable[[ServingHarness, str], None]) -> None:
        """Apply the fault `strike` to a helper of FAULTY_NODE, and wait until it has a new worker.

        `hop` is the helper's position in the chain, counted from 1.
        """
        view = self.client.ask(ReadJob(NAME)).view
        node = self._chain()[hop]
        workers = set(self.fleet.workers_of(node))
        strike(self, node)
        self.wait(lambda: not set(self.fleet.workers_of(node)) - workers and f"{node} has no new worker")
        # The job's view is a number that rises whenever the coordinator places its tasks anew.
        self.wait(lambda: self.client.ask(ReadJob(NAME)).view == view and "the coordinator has not noticed")

    def _chain(self) -> list[str]:
        """Return the nodes that compute the requests of FAULTY_NODE, in order."""
        serving = self.client.ask(ReadJob(NAME)).serving
        paths = [
            server.cut.taken
            for server in (serving.nodes if serving else ())
            if server.node == FAULTY_NODE and server.cut is not None
        ]
        # A path reads like "fc1 on agent-1, fc2 to head on agent-3".
        return [part.rpartition(" on ")[2] for path in paths for part in path.split(", ")]

    def _not_serving_reason(self) -> str:
        status = self.client.ask(ReadJob(NAME))
        servers = status.serving.nodes if status.serving else ()
        entries = sum(
            server.state == "answering" and server.version == self._version and bool(server.cut and server.cut.settled)
            for server in servers
        )
        helpers = sum(server.state == "helping" for server in servers)
        if entries == len(self.ports) and entries + helpers == self.AGENTS:
            return ""
        return f"job: {status.line}: {servers}"


class NoFallbackChainHarness(ChainHarness):
    """A chain whose entries cannot fall back to computing the whole model themselves.

    Its rollouts therefore have no canary, a node that tries the new version first.
    """

    METHOD = ChainHarness.METHOD | {"fallback": False}

    def serve(self) -> None:
        self._policy["canary"] = 0.0
        super().serve()


class AutoCutHarness(ChainHarness):
    """Lets the coordinator choose the cut, with one helper and short reaction times.

    FAULTY_NODE computes slowly, and reaches the broker through a proxy that can delay its messages.
    """

    AGENTS = 3
    METHOD: ClassVar[dict[str, Any]] = {"cut": "auto", "probe_s": 1}
    PLACEMENT: ClassVar[dict[str, Any]] = {"hold_s": 1}

    def force_new_cut(self) -> None:
        """Slow the entry's link so that it computes all blocks itself, or restore it so that it uses the helper."""
        was_uncut = self._chain() == [FAULTY_NODE]
        self._link.shape(latency_s=0.0 if was_uncut else SLOW_LINK_S)
        self.wait(lambda: (self._chain() == [FAULTY_NODE]) == was_uncut and "the cut does not move")

    def close(self) -> None:
        self._proxy.close()

    @cached_property
    def _proxy(self) -> Proxy:
        return Proxy().__enter__()

    @cached_property
    def _link(self) -> ProxyLink:
        return self._proxy.link(FAULTY_NODE, self.fleet.broker_config.host, self.fleet.broker_config.port)

    def _start(self, node: str, **options: object) -> None:
        if node == FAULTY_NODE:
            options |= {"duty": SLOW_DUTY, "broker": {"host": self._link.host, "port": self._link.port}}
        super()._start(node, **options)
