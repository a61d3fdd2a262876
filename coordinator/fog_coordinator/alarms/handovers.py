"""Carries each shared machine's handover from the node that watches it to the others that name it (ADR 105).

Reports say by digests what a node holds and offers, and the bytes travel only where they are missing.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from fog_common.errors import WireError
from fog_common.identity.handovers import open_handover, seal_handover
from fog_common.wire.serving.alarms import Handover, MachineId, WatchReport, settings_digest
from fog_coordinator.alarms.machine_states import MachineStates
from fog_coordinator.alarms.machine_table import MachineTable, StoredHandover
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.state.nodes.node import Node

FIRST_RETRY_S, MAX_RETRY_S = 30.0, 6 * 3600.0
BATCH_BYTES = 100_000
"""Heartbeats wait behind a message, so a larger handover travels alone."""


class Handovers:
    def __init__(self, fleet_state: FleetState, table: MachineTable, states: MachineStates) -> None:
        self._fleet_state, self._table, self._states = fleet_state, table, states
        self._tries: dict[tuple[str, str], dict[tuple[MachineId, str], tuple[float, float]]] = {}
        """By model and node, and by machine and digest, when what has not arrived is due again, and the next pause."""

    def on_report(self, time: float, node: Node, worker: WatchReport) -> set[str]:
        """Return the nodes for which there is news. Only the one that watches a machine is believed."""
        concerned: set[str] = set()
        site, keys = node.profile.site, self._fleet_state.credentials.keys
        for each in worker.handovers:
            if (machine := self._states.shared_machine(worker.job, site, each.machine)) and machine.node == node.node:
                with suppress(WireError):  # it is asked for again
                    content = open_handover(keys, node.certificate_holder, worker.job, each)
                    key = (self._model(worker), site, each.machine)
                    self._table.put_handover(StoredHandover(key, node.node, time, settings_digest(content), content))
                    concerned.update(machine.roles)
        return concerned - {node.node}

    def take_due(self, now: float, node: Node, worker: WatchReport) -> tuple[Handover, ...]:
        """Return what to send and to ask for now. What fails is tried less and less often, and holds up no other."""
        place, due, room = (self._model(worker), node.node), list[Handover](), BATCH_BYTES
        earlier, self._tries[place] = self._tries.get(place, {}), {}
        keys = self._fleet_state.credentials.keys
        for machine, digest, size, content in self._missing(node, worker):
            due_at, pause_s = earlier.get((machine, digest), (now, FIRST_RETRY_S))
            if now >= due_at and (size <= room or not due):
                due_at, pause_s, room = now + pause_s, min(2 * pause_s, MAX_RETRY_S), room - size
                due.append(seal_handover(keys, node.certificate_holder, worker.job, machine, content))
            self._tries[place][machine, digest] = (due_at, pause_s)
        return tuple(due)

    def _missing(self, node: Node, worker: WatchReport) -> Iterator[tuple[MachineId, str, int, bytes]]:
        """Yield what the node lacks, and without content what it offers. It offers nothing new before it has caught up."""
        model, site = self._model(worker), node.profile.site
        states = {each.machine: each for each in worker.handover_states}
        for machine in sorted({*states, *(key[2] for key in self._table.handovers if key[:2] == (model, site))}):
            shared = self._states.shared_machine(worker.job, site, machine)
            if shared is None or node.node not in shared.roles:
                continue
            stored, state = self._table.handovers.get((model, site, machine)), states.get(machine)
            if stored and stored.node != node.node and not (state and state.held == stored.digest):
                yield machine, stored.digest, len(stored.content), stored.content
            elif state and shared.node == node.node and state.offered not in ("", stored and stored.digest):
                yield machine, state.offered, state.offered_bytes, b""

    def _model(self, worker: WatchReport) -> str:
        job = self._states.job(worker.job)
        return job.serving.model if job and job.serving else ""
