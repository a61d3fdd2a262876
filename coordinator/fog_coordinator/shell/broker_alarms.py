"""Asks RabbitMQ's management API which of its machines are short of disk space or memory.

Such an *alarm* on one machine stops MQTT on all of them, so it cannot be reported to an operator through the broker.
"""

from __future__ import annotations

import contextlib
import logging
import time
from typing import Final

import msgspec

from fog_common.bus.base import BrokerConfig
from fog_common.errors import FogError, Unreachable
from fog_common.system.threads import start_thread
from fog_common.wire.text import printable
from fog_coordinator.shell.config import RabbitMQConfig
from fog_coordinator.shell.rabbitmq import API_ERRORS, call_api, connect_api, describe_api_error

log = logging.getLogger(__name__)

POLL_S: Final = 5.0
_REMEDIES: Final = {
    "disk": "free some space on the disk that holds /var/lib/rabbitmq there",
    "memory": "see what takes it with `sudo rabbitmq-diagnostics memory_breakdown` there, or add memory",
}


class Alarm(msgspec.Struct, frozen=True, order=True):
    """The machine `host` is short of `resource`, which is "disk" or "memory"."""

    host: str
    resource: str

    @property
    def problem(self) -> str:
        return f"RabbitMQ on {self.host} has a {self.resource} alarm, which blocks the whole cluster"

    @property
    def remedy(self) -> str:
        return f"{_REMEDIES[self.resource]}; the cluster then resumes by itself"

    def __str__(self) -> str:
        return f"{self.problem}: {self.remedy}"


class _ReportedAlarm(msgspec.Struct):
    node: str
    """The Erlang node, as NAME@HOST."""
    resource: str


class _HealthCheck(msgspec.Struct):
    status: str
    alarms: list[_ReportedAlarm] = []


def read_alarms(broker: BrokerConfig, config: RabbitMQConfig) -> tuple[Alarm, ...]:
    """Return the alarms of the whole cluster, as the first node that answers knows them.

    Raises:
        Unreachable: No node answers.
    """
    reason = ""
    for endpoint in broker.endpoints:
        try:
            with contextlib.closing(connect_api(endpoint, config)) as api:
                answer = call_api(api, config, "GET", "health/checks/alarms", also_accept=503)
            reported = msgspec.json.decode(answer, type=_HealthCheck).alarms
        except API_ERRORS as error:
            reason = describe_api_error(error, endpoint, config)
            continue
        alarms = {
            Alarm(printable(alarm.node.rpartition("@")[2], 253), alarm.resource.removesuffix(" space"))
            for alarm in reported
        }
        return tuple(sorted(alarm for alarm in alarms if alarm.resource in _REMEDIES))  # the others block nothing
    raise Unreachable(reason)


class AlarmWatcher:
    """Keeps `alarms` up to date on a thread of its own, and logs each change."""

    def __init__(self, broker: BrokerConfig, config: RabbitMQConfig) -> None:
        self.alarms: tuple[Alarm, ...] = ()
        self._broker = broker
        self._config = config

    def start(self) -> None:
        start_thread("broker alarms", self._poll_forever)

    def poll(self) -> None:
        try:
            alarms = read_alarms(self._broker, self._config)
        except FogError:  # the bus reports a broker that is down, and the user manager a wrong password
            self.alarms = ()
            return
        for alarm in alarms:
            if alarm not in self.alarms:
                log.error("%s", alarm)
        for alarm in self.alarms:
            if alarm not in alarms:
                log.info("the %s alarm of RabbitMQ on %s has ended", alarm.resource, alarm.host)
        self.alarms = alarms

    def _poll_forever(self) -> None:
        while True:
            self.poll()
            time.sleep(POLL_S)
