"""Explains for `fogctl doctor` why a RabbitMQ cluster that is running lets no client in.

The usual cause is an alarm: one machine is short of disk space or memory, and all of them stop reading from their
clients. Only the management API tells which, and only the servers reach it and have its password.
"""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Final

from fog_common.bus.base import BrokerConfig
from fog_common.bus.tls import tls_context
from fog_common.errors import FogError
from fog_coordinator.shell.broker_alarms import Alarm, read_alarms
from fog_coordinator.shell.config import load_config
from foglearn.fleet.broker_folder import COORDINATOR_FILE

HANDSHAKE_TIMEOUT_S: Final = 2.0


def explain_blocked_broker(broker: BrokerConfig) -> list[tuple[str, str]]:
    """Return pairs of a finding and its remedy, or nothing if `broker` is no cluster or is not running."""
    if not broker.hosts:
        return []
    alarms = _ask_management_api(broker)
    if alarms:
        return [(alarm.problem, alarm.remedy) for alarm in alarms]
    running = next(filter(_completes_handshake, broker.endpoints), None)
    if running is None:
        return []
    found = f"{running.address_text} is running, but lets no client in"
    if alarms is not None:
        return [(f"{found}, and has no alarm", "run `sudo rabbitmqctl cluster_status` there, and see RabbitMQ's log")]
    return [
        (
            f"{found}; most likely one of RabbitMQ's machines has a disk or memory alarm",
            "to see which, run `sudo rabbitmq-diagnostics alarms` on any of them, or read the coordinator's log",
        )
    ]


def _ask_management_api(broker: BrokerConfig) -> tuple[Alarm, ...] | None:
    """Return the alarms, or None if they cannot be had here.

    On a server, the coordinator's file lies beside the CA's certificate.
    """
    if not broker.tls_ca:
        return None
    try:
        config = load_config(Path(broker.tls_ca).expanduser().with_name(COORDINATOR_FILE))
        shared_hosts = {each.host for each in config.broker.endpoints} & {each.host for each in broker.endpoints}
        return read_alarms(config.broker, config.rabbitmq) if config.rabbitmq and shared_hosts else None
    except (FogError, OSError):
        return None


def _completes_handshake(endpoint: BrokerConfig) -> bool:
    """Whether the broker itself answers there. The kernel also accepts connections for a process that is frozen."""
    try:
        if (context := tls_context(endpoint)) is None:
            return False
        with socket.create_connection((endpoint.host, endpoint.port), HANDSHAKE_TIMEOUT_S) as connection:
            context.wrap_socket(connection, server_hostname=endpoint.host).close()
    except (FogError, OSError):
        return False
    return True
