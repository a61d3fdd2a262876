"""The ways in which the fleet serves, the faults of each, and their play against eight clients."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.chaos.serving.chains import ChainStage, LoneChainStage, MovingStage
from bench.chaos.serving.clients import Ask, Loop, over_broker, over_http
from bench.chaos.serving.model import NAME
from bench.chaos.serving.stage import PATIENCE_S, Stage
from bench.chaos.serving.verdict import STRUCK, Episode
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.inference import InferenceClient

Faults = Mapping[str, tuple[Callable[[Any], None], bool]]
"""Name -> (what happens to the stage, Episode.ends_entry)."""

OF_WHOLE: Final[Faults] = {
    "none": (Stage.rest, False),
    "worker killed": (Stage.kill_worker, True),
    "agent killed": (Stage.kill_agent, True),
    "coordinator killed": (Stage.kill_coordinator, False),
    "broker killed": (Stage.restart_broker, False),
    "drain and undo": (Stage.drain, True),
    "rollout": (Stage.roll_forward, False),
    "rollback": (Stage.roll_back, False),
    "rollout of a damaged file": (Stage.roll_out_damaged, False),
    "rollout of wrong weights": (Stage.roll_out_contrary, False),
    "coordinator killed in a rollout": (partial(Stage.roll_forward, meanwhile=Stage.kill_coordinator), False),
}
OF_CHAIN: Final[Faults] = {
    "none": OF_WHOLE["none"],
    "entry's worker killed": OF_WHOLE["worker killed"],
    "middle worker killed": (partial(ChainStage.strike_helper, hop=1, strike=Stage.kill_worker), False),
    "last worker killed": (partial(ChainStage.strike_helper, hop=2, strike=Stage.kill_worker), False),
    "middle agent killed": (partial(ChainStage.strike_helper, hop=1, strike=Stage.kill_agent), False),
    "helper drained and undo": (partial(ChainStage.strike_helper, hop=2, strike=Stage.drain), False),
    **{fault: OF_WHOLE[fault] for fault in ("coordinator killed", "broker killed", "rollout", "rollback")},
}


class Play(NamedTuple):
    stage: type[Stage]
    faults: Faults


PLAYS: Final = {
    "whole": Play(Stage, OF_WHOLE),
    "fallback": Play(ChainStage, OF_CHAIN),
    "no-fallback": Play(LoneChainStage, OF_CHAIN),
    "auto": Play(MovingStage, {"none": OF_WHOLE["none"], "re-cut": (MovingStage.recut, False)}),
}


def episodes(
    folder: Path, faults: Iterable[str], away_s: float = 2.5, shadowed: int = 200, pause_s: float = 0.0, *, play: Play = PLAYS["whole"]
) -> Iterator[Episode]:
    """Play the faults in turn on one new fleet. Arguments and errors as of Stage and Loop."""
    with contextlib.ExitStack() as stack:
        # the stand-in only spares the fleet a spawner with torch; the agents get the real backend
        fleet = stack.enter_context(
            LocalFleet(folder, play.stage.AGENTS, broker="mosquitto", backend="standin", start_agents=False, log_level="INFO")
        )
        stage = stack.enter_context(contextlib.closing(play.stage(fleet, stack.enter_context(fleet.client(PATIENCE_S)), away_s, shadowed)))
        stage.serve()
        clients: list[Ask] = []
        roaming = []
        for _ in range(2):  # in the order of WAYS
            for node, port in stage.ports.items():
                clients.append(partial(over_http, stack.enter_context(contextlib.closing(HTTPConnection("127.0.0.1", port, PATIENCE_S / 3))), node))
            for node in (STRUCK, ""):
                opened = cache(partial(InferenceClient, stack.enter_context(fleet.client(PATIENCE_S)), NAME, node=node))
                opened()
                clients.append(partial(over_broker, opened))
                roaming += [] if node else [opened]
        loop = stack.enter_context(Loop(clients, pause_s))
        for fault in faults:
            for opened in roaming:  # or they would still avoid the node of the last fault, and not meet this one
                opened.cache_clear()
            strike, ends_entry = play.faults[fault]
            yield stage.play(fault, partial(strike, stage), ends_entry, loop)
