"""Offers the handovers of the machines that a worker watches, and keeps those of other nodes over a restart (ADR 105)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from fog_agent.shared.alarm_store import AlarmStore
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.alarms.machine import SourceRules
from fog_agent.worker.alarms.settings import HeldSettings
from fog_agent.worker.alarms.verdicts import teaching_refusal
from fog_agent.worker.events.feed import Feed
from fog_common.errors import WireError
from fog_common.identity.handovers import open_handover, seal_handover
from fog_common.wire.serving.alarms import MAX_HANDOVER_BYTES, Handover, HandoverState, MachineId, settings_digest


class HeldHandovers:
    """`restore` and `save` raise a FogError if the disk fails."""

    def __init__(self, setup: WorkerSetup, model: str, store: AlarmStore) -> None:
        self.held: dict[MachineId, bytes] = {}
        self.answers: tuple[Handover, ...] = ()
        """What the coordinator has asked for, until the caller takes it."""
        self._setup, self._model, self._store = setup, model, store
        self._offered: dict[MachineId, bytes] = {}
        self._unsaved: dict[MachineId, bytes] = {}
        self._digests: dict[bytes, str] = {}

    def restore(self) -> None:
        self.held = self._store.handovers(self._model)

    def save(self, at: float) -> None:
        if self._unsaved:
            self._store.save_handovers(self._model, at, self._unsaved)
            self._unsaved = {}

    def take(self, handovers: Iterable[Handover], settings: HeldSettings) -> None:
        """Take those that came with verified settings."""
        route = (settings.keys, settings.signer, self._setup.job)
        for each in handovers:
            if each.body:
                with suppress(WireError):  # it is sent again
                    self.held[each.machine] = self._unsaved[each.machine] = open_handover(*route, each)
            elif content := self._offered.get(each.machine):
                self.answers += (seal_handover(*route, each.machine, content),)

    def states(self, feeds: Mapping[str, Feed], rules: Mapping[str, SourceRules]) -> tuple[HandoverState, ...]:
        self._offered = offered = {
            rules[name].machine_id(series): content
            for name, feed in feeds.items()
            if feed.roles.watched and not teaching_refusal(self._setup)
            for series, content in feed.sensitivity.handovers.items()
            if not feed.roles.mutes(series) and len(content) <= MAX_HANDOVER_BYTES
        }
        contents = (*offered.values(), *self.held.values())
        self._digests = digests = {each: self._digests.get(each) or settings_digest(each) for each in contents}
        digests[b""] = ""
        return tuple(
            HandoverState(
                machine,
                digests[self.held.get(machine, b"")],
                digests[offered.get(machine, b"")],
                len(offered.get(machine, b"")),
            )
            for machine in sorted({*offered, *self.held})
        )
