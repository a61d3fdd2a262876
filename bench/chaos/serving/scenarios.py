"""Lists the ways of serving a model that are tested under faults, and runs their faults against eight clients.

The model runs either uncut on each node, or in a chain: an entry node takes the requests and computes the first layers,
and helper nodes compute the rest. With the fallback, an entry computes everything itself while its helpers are away. A
rollout switches to another version of the model.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.chaos.serving.chains import AutoCutHarness, ChainHarness, NoFallbackChainHarness
from bench.chaos.serving.clients import ClientLoop, SendRequest, infer_over_broker, infer_over_http
from bench.chaos.serving.harness import TIMEOUT_S, ServingHarness
from bench.chaos.serving.model import NAME
from bench.chaos.serving.verdict import FAULTY_NODE, Episode
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.inference import InferenceClient

Faults = Mapping[str, tuple[Callable[[Any], None], bool]]
"""Maps a fault's name to a function that injects it into a harness, and to whether it ends FAULTY_NODE's worker."""

UNCUT_FAULTS: Final[Faults] = {
    "none": (ServingHarness.wait_downtime, False),
    "worker killed": (ServingHarness.kill_worker, True),
    "agent killed": (ServingHarness.kill_agent, True),
    "coordinator killed": (ServingHarness.kill_coordinator, False),
    "broker killed": (ServingHarness.restart_broker, False),
    "drain and undo": (ServingHarness.drain, True),
    "rollout": (ServingHarness.roll_forward, False),
    "rollback": (ServingHarness.roll_back, False),
    "rollout of a damaged file": (ServingHarness.roll_out_damaged, False),
    "rollout of wrong weights": (ServingHarness.roll_out_inverted, False),
    "coordinator killed in a rollout": (
        partial(ServingHarness.roll_forward, meanwhile=ServingHarness.kill_coordinator),
        False,
    ),
}
CHAIN_FAULTS: Final[Faults] = {
    "none": UNCUT_FAULTS["none"],
    "entry's worker killed": UNCUT_FAULTS["worker killed"],
    "middle worker killed": (partial(ChainHarness.inject_on_helper, hop=1, strike=ServingHarness.kill_worker), False),
    "last worker killed": (partial(ChainHarness.inject_on_helper, hop=2, strike=ServingHarness.kill_worker), False),
    "middle agent killed": (partial(ChainHarness.inject_on_helper, hop=1, strike=ServingHarness.kill_agent), False),
    "helper drained and undo": (partial(ChainHarness.inject_on_helper, hop=2, strike=ServingHarness.drain), False),
    **{fault: UNCUT_FAULTS[fault] for fault in ("coordinator killed", "broker killed", "rollout", "rollback")},
}


class Scenario(NamedTuple):
    harness_class: type[ServingHarness]
    faults: Faults


SCENARIOS: Final = {
    "whole": Scenario(ServingHarness, UNCUT_FAULTS),
    "fallback": Scenario(ChainHarness, CHAIN_FAULTS),
    "no-fallback": Scenario(NoFallbackChainHarness, CHAIN_FAULTS),
    "auto": Scenario(AutoCutHarness, {"none": UNCUT_FAULTS["none"], "re-cut": (AutoCutHarness.force_new_cut, False)}),
}


def run_episodes(
    folder: Path,
    faults: Iterable[str],
    downtime_s: float = 2.5,
    canary_requests: int = 200,
    pause_s: float = 0.0,
    *,
    scenario: Scenario = SCENARIOS["whole"],
) -> Iterator[Episode]:
    """Inject the faults one after another into a new fleet, and yield for each an Episode with its requests.

    `downtime_s` and `canary_requests` go to ServingHarness, and `pause_s` to ClientLoop. Raise FogError if the fleet
    does not recover.
    """
    with contextlib.ExitStack() as stack:
        # "standin" only keeps the fleet from preloading torch. The harness starts the agents with the real backend.
        fleet = stack.enter_context(
            LocalFleet(
                folder,
                scenario.harness_class.AGENTS,
                broker="mosquitto",
                backend="standin",
                start_agents=False,
                log_level="INFO",
            )
        )
        client = stack.enter_context(fleet.client(TIMEOUT_S))
        harness = scenario.harness_class(fleet, client, downtime_s, canary_requests)
        stack.callback(harness.close)
        harness.serve()
        clients: list[SendRequest] = []
        any_node_clients = []
        for _ in range(2):  # two clients for each of verdict.ROUTES, in that order
            for node, port in harness.ports.items():
                connection = stack.enter_context(contextlib.closing(HTTPConnection("127.0.0.1", port, TIMEOUT_S / 3)))
                clients.append(partial(infer_over_http, connection, node))
            for node in (FAULTY_NODE, ""):
                get_client = cache(
                    partial(InferenceClient, stack.enter_context(fleet.client(TIMEOUT_S)), NAME, node=node)
                )
                get_client()
                clients.append(partial(infer_over_broker, get_client))
                if not node:
                    any_node_clients.append(get_client)
        loop = stack.enter_context(ClientLoop(clients, pause_s))
        for fault in faults:
            # Replace the clients that may use any node. The old ones would still avoid the node of the last fault.
            for get_client in any_node_clients:
                get_client.cache_clear()
            inject_fault, kills_entry = scenario.faults[fault]
            yield harness.run_episode(fault, partial(inject_fault, harness), kills_entry, loop)
