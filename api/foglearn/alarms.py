"""The alarms of a fleet and its machines, for Python and for `fogctl alarms`."""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal, TypeVar

from msgspec.structs import replace

from fog_common.errors import Refused, Unreachable
from fog_common.wire.api.alarms import Alarm, AlarmList, Delivery, Machine, Silence, Verdict
from fog_common.wire.api.requests import (
    AcknowledgeAlarms,
    CloseAlarms,
    ForgetMachine,
    ListAlarms,
    ListMachines,
    ReadAlarm,
    RelearnMachine,
    ReleaseAlarms,
    ReopenAlarms,
    SilenceAlarms,
    TryNotifications,
    TuneMachine,
)
from fog_common.wire.data.evidence import Evidence
from fog_common.wire.serving.verdicts import GivenVerdict
from foglearn.client import Client

if TYPE_CHECKING:
    from foglearn.labelling import Labeller

POLL_S: Final = 0.25
CONFIRM_WAIT_S: Final = 10.0
DELIVERY_WAIT_S: Final = 90.0

_Request = TypeVar("_Request", CloseAlarms, ReopenAlarms)


def with_signatures(client: Client, request: _Request) -> _Request:
    """Sign each verdict for its node, if the operator has an identity."""
    if client.signer is None:
        return replace(request, signed=())
    keys = client.signer.keys
    alarms = [client.ask(ReadAlarm(number)) for number in dict.fromkeys(request.alarms)]
    now = client.ask(ListAlarms(limit=0)).now
    signed = []
    for alarm in alarms:
        if not alarm.episodes:
            continue
        given = GivenVerdict(
            alarm=alarm.number,
            model=alarm.model,
            episodes=alarm.episodes,
            verdict=request.verdict if isinstance(request, CloseAlarms) else None,
            since=alarm.started_at,
            at=now,
            user=keys.local_holder.name,
            force=isinstance(request, CloseAlarms) and request.force,
            certificate=keys.certificate,
        )
        signed.append(replace(given, signature=keys.sign(given.bytes_to_sign(alarm.node))))
    return replace(request, signed=tuple(signed))


def with_effects(client: Client, reply: AlarmList, wait_s: float) -> AlarmList:
    """Read the alarms again until none of their verdicts is pending, or the time is up."""
    deadline = client.now() + wait_s
    alarms = reply.alarms
    with suppress(Unreachable):  # the verdicts are stored all the same
        while client.now() < deadline and any(each.effect == "pending" for each in alarms):
            client.process_next_event(client.now() + POLL_S)
            alarms = tuple(client.ask(ReadAlarm(each.number)) if each.effect == "pending" else each for each in alarms)
    return replace(reply, alarms=alarms)


class Alarms:
    """The alarms of a fleet, as `Fleet.alarms`. A change needs the role `submit`, and is audited.

    A machine is given by its whole name, such as `hall/pump-2`, or by a part of it that fits no other. An unknown
    machine or alarm raises ConfigError.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._labeller: Labeller | None = None

    def list(
        self, state: Literal["open", "past", "all"] = "open", *, machine: str = "", limit: int = 100, offset: int = 0
    ) -> tuple[Alarm, ...]:
        """Return at most `limit` alarms (up to 1000), the newest first, after skipping `offset` of them."""
        return self._client.ask(ListAlarms(state, machine, limit, offset)).alarms

    def show(self, alarm: int) -> Alarm:
        """Return the alarm with this number."""
        return self._client.ask(ReadAlarm(alarm))

    def evidence(self, alarm: int) -> Evidence:
        """Fetch an alarm's curves or photos from its node. If there are none for you, its `problem` says why."""
        return self._channels().evidence(self._client, self.show(alarm))

    def erase_evidence(self, alarm: int) -> None:
        """Erase an alarm's curves or photos on its node, or raise Refused. Only the node's labellers may."""
        if problem := self._channels().evidence(self._client, self.show(alarm), erase=True).problem:
            raise Refused(f"the evidence of alarm {alarm} is not erased: {problem}")

    def acknowledge(self, alarm: int) -> Alarm:
        """Record that you have seen an alarm. It stays open."""
        return self._client.ask(AcknowledgeAlarms((alarm,))).alarms[0]

    def close(
        self, alarm: int, verdict: Verdict, *, fault: str = "", note: str = "", force: bool = False, wait: float = 0.0
    ) -> Alarm:
        """Close an alarm with a verdict. Closing it again corrects that.

        Args:
            alarm: Its number.
            verdict: A `baseline` learns what is `normal`, must go on catching a `fault`, and ignores what is `expected`.
            fault: What the fault was, such as `clog`.
            note: A remark for your colleagues.
            force: Learn from it although tests of the machine are gone or out of reach.
            wait: The most seconds to wait while its `effect` is `pending`.
        """
        request = with_signatures(self._client, CloseAlarms((alarm,), verdict, fault, note, force))
        return with_effects(self._client, self._client.ask(request), wait).alarms[0]

    def reopen(self, alarm: int, *, wait: float = 0.0) -> Alarm:
        """Take a verdict back, with what the model has learned from it. `wait` is as in `close`."""
        request = with_signatures(self._client, ReopenAlarms((alarm,)))
        return with_effects(self._client, self._client.ask(request), wait).alarms[0]

    def release(self, alarm: int, *, note: str = "") -> Alarm:
        """End an alarm that `stands` without teaching it, as after a repair. Only the job's owner or an admin may."""
        return self._client.ask(ReleaseAlarms((alarm,), note)).alarms[0]

    def relearn(self, machine: str, *, seconds: float | None = None) -> tuple[Machine, ...]:
        """Begin a watched machine's learning period anew, as after a repair. By default it is as long as the watch's."""
        return self._client.ask(RelearnMachine(machine, seconds)).machines

    def machines(self) -> tuple[Machine, ...]:
        """Return the machines that served models watch or should watch, the worst state first."""
        return self._client.ask(ListMachines()).machines

    def silence(self, machine: str = "", *, site: str = "", seconds: float, note: str = "") -> tuple[Silence, ...]:
        """Hold back the messages for a machine or a site, and return all silences. 0 seconds end one."""
        return self._client.ask(SilenceAlarms(seconds, machine, site, note)).silences

    def set(
        self, machine: str, *, threshold: float | None = None, hold: float | None = None, reset: bool = False
    ) -> tuple[Machine, ...]:
        """Change how readily a machine alarms, and wait a moment for its node. One that is offline follows later.

        Args:
            machine: Its name.
            threshold: A multiple of the threshold that was learned. With 2, it takes twice the score to alarm.
            hold: How many seconds an alarm must last before it counts.
            reset: Return to the learned threshold and the job's hold time.

        Returns:
            The machine, once for each model that watches it.
        """
        client = self._client
        machines = client.ask(TuneMachine(machine, threshold, hold, reset)).machines
        deadline = client.now() + CONFIRM_WAIT_S
        while client.now() < deadline and any(each.settings_pending and each.state != "unknown" for each in machines):
            time.sleep(POLL_S)
            machines = client.ask(ListMachines(machines[0].machine)).machines
        return machines

    def forget(self, machine: str) -> tuple[str, ...]:
        """Drop a machine that is gone for good, until it sends again, and return the names of those dropped.

        A pattern such as `stray-*` stands for all machines that fit it and are not being watched.
        """
        return self._client.ask(ForgetMachine(machine)).forgotten

    def test(self) -> tuple[Delivery, ...]:
        """Have the coordinator send a message to each of its addresses, and return how that went."""
        request = TryNotifications(secrets.token_hex(12))
        deadline = self._client.now() + DELIVERY_WAIT_S
        while True:
            deliveries = self._client.ask(request).deliveries
            if self._client.now() >= deadline or all(each.state != "pending" for each in deliveries):
                return deliveries
            time.sleep(POLL_S)

    def _channels(self) -> Labeller:
        from foglearn.labelling import Labeller

        self._labeller = self._labeller or Labeller()
        return self._labeller
