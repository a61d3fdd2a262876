"""`fog-agent check`: all checks that are possible before the daemon runs, in one go."""

from __future__ import annotations

import importlib.util
import os
import queue
import stat
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from fog_agent.commands.provider_check import providers_text
from fog_agent.daemon.certificate.renewer import renewed
from fog_agent.daemon.node.dataset_contents import opened
from fog_agent.daemon.node.gauges import Gauges
from fog_agent.daemon.node.privacy_ledgers import check_budgets
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.shared import hardware_probes
from fog_agent.shared.config import AgentConfig, datasets, state_dir
from fog_agent.shared.withheld_errors import WithheldError, recorded
from fog_agent.worker.http.access import PortInUse, bearer_token, listen, server_context, server_url, why_off
from fog_common.bus.base import BusEvent, Connected, Disconnected
from fog_common.bus.mqtt import MqttBus
from fog_common.cli import json_envelope
from fog_common.energy.reader import ON_MAINS
from fog_common.errors import ConfigError, FogError, Refused, Unreachable
from fog_common.system.guarded_calls import STUCK_S
from fog_common.wire import topics
from fog_common.wire.data.contents import Contents
from fog_common.wire.text import printable

CONNECT_S: Final = 10.0
SERVICE_STATE: Final = Path("/var/lib/foglearn-agent")
"""State folder of the unit, whose certificate may be newer than the configured one."""
NO_INBOX: Final = "correct its access list, unless the node is revoked (`fogctl node list`)"


def check(config: AgentConfig, as_json: bool = False, questions: Sequence[str] = ()) -> int:
    """Print the results; returns 0, or the exit code of the first problem (2 configuration, 3 broker, 4 refused).

    questions: what the configuration's file leaves open, each of which is a problem.
    """
    results: dict[str, Any] = {"node": config.node, "tier": config.tier, "site": config.site}
    problems: list[FogError] = [ConfigError(text) for text in questions]
    gauges, measured = sampled(config)
    for name, look in (
        ("state_dir", _folder),
        ("datasets", lambda config: _datasets(config, problems)),
        ("weights", _weights),
        ("workers", _workers),
        ("providers", lambda config: providers_text(config.providers)),
        ("energy", lambda config: energy_source(config, gauges)),
        ("sensors", lambda config: _sensors(config, gauges, measured)),
        ("policy", lambda config: _policy(config, gauges)),
        ("http", _http),
        ("identity", _identity),
        ("broker", _broker),
        ("errors", _withheld_errors),
    ):
        try:
            results[name] = look(config)
        except FogError as error:
            problems.append(error)
    if as_json:
        worst = type(problems[0])("; ".join(map(str, problems))) if problems else None
        print(json_envelope.failed(worst, worst.exit_code) if worst else json_envelope.ok(msgspec.to_builtins(results)))  # noqa: T201
    else:
        for key, value in results.items():
            lines = [each.text for each in value if isinstance(each, Contents | WithheldError)] if isinstance(value, list) else [str(value)]
            shown = [printable(line) for line in lines] or [printable(", ".join(value)) or "none"]
            print(f"{key:<10} {f'{chr(10):<12}'.join(shown)}")  # noqa: T201
        for problem in problems:
            os.write(2, f"fog-agent: {problem}\n".encode())
    return problems[0].exit_code if problems else 0


def _folder(config: AgentConfig) -> str:
    folder = state_dir(config)
    try:
        StateDir(folder).close()
    except Refused as error:  # the daemon of this configuration runs
        return str(error).partition(";")[0]
    free = hardware_probes.disk_free_bytes(folder)
    return f"{folder}, free space unknown" if free is None else f"{folder}, {free / 1e9:.1f} GB free"


def _datasets(config: AgentConfig, problems: list[FogError]) -> list[Contents]:
    """What the node's data sets hold. A configured one that cannot be read is a problem; $FOGLEARN_DATA may hold other folders, too."""
    missing = [f"{name} ({path})" for name, path in datasets(config).items() if not Path(path).exists()]
    if missing:
        raise ConfigError(f"datasets: not found: {', '.join(missing)}; correct the paths")
    found = opened(datasets(config))
    problems += [ConfigError(f"datasets: {each.text}") for each in found if each.problem and not each.open and each.name in config.datasets]
    return found


def _weights(config: AgentConfig) -> list[str]:
    missing = [f"{name} ({path})" for name, path in config.weights.items() if not Path(path).expanduser().is_file()]
    if missing:
        raise ConfigError(f"weights: not found: {', '.join(missing)}; correct the paths")
    return sorted(config.weights)


def _workers(config: AgentConfig) -> str:
    total, _ = hardware_probes.memory_bytes()
    if config.memory_mb * 1_000_000 > total > 0:
        raise ConfigError(f"memory_mb: {config.memory_mb} MB is more than the {total // 1000000} MB of this machine")
    for module in (entry.partition("@")[0].partition(":")[0] for entry in config.allow_models):
        if importlib.util.find_spec(module.partition(".")[0]) is None:
            raise ConfigError(
                f"allow_models: no module {module!r} can be imported here; install it beside foglearn, or name its folder in PYTHONPATH"
            )
    if config.methods:
        from fog_learning.core.registry import METHODS

        METHODS.allow(config.methods)
    if config.spawner and not _is_socket(config.spawner):
        raise ConfigError(f"spawner: no socket at {config.spawner}; start `python -m fog_agent.worker.spawner --socket {config.spawner}` first")
    if not hardware_probes.can_train(config):
        return (
            "torch is not installed, so this node cannot train or evaluate (it can aggregate with numpy, and serve with onnxruntime); install "
            "the package foglearn-agent-torch, or torch from PyTorch's CPU index (see `fogctl docs install`)"
        )
    return f"{config.max_workers} at a time, backend {config.backend}" + (", forked from a warm spawner" if config.warm_spawner else "")


def _policy(config: AgentConfig, gauges: Gauges) -> str:
    if config.policy.methods:
        from fog_learning.core.registry import METHODS

        known = sorted({*METHODS, *config.methods})
        if unknown := [name for name in config.policy.methods if name not in (*known, "stats")]:
            raise ConfigError(f"policy.methods: {unknown[0]!r} is not a learning method of this node, which has {', '.join(known)}")
    if config.policy.day.joules is not None and not gauges.meter.source:
        raise ConfigError(
            "policy.day.joules: the energy of this node is unknown, so the limit would never be reached; set energy.idle_w, or remove the limit"
        )
    check_budgets(config)
    return config.policy.text


def _http(config: AgentConfig) -> str:
    """A port in use is only named: this node's own worker may have it, or the node may never serve."""
    http = config.http
    if why := why_off(http):
        return f"models answer over the broker only: {why}"
    bearer_token(http, "label_token_file")
    token, tls = bearer_token(http), server_context(http)
    text = server_url(http, http.port) if http.port else f"a free port of {http.host}"
    text += ", for this machine only" if not token else ", with a token" if tls else ", with a token that is sent unencrypted without tls_cert"
    try:
        listen(http).close()
    except PortInUse:
        return f"{text}; the port is in use, so unless a job of this agent has it, choose another http.port"
    return text


def sampled(config: AgentConfig, root: Path = Path("/")) -> tuple[Gauges, dict[str, float]]:
    """The daemon's gauges, and the figures of their first sample. Unlike the daemon, this waits until a sensor has answered or is stuck."""
    gauges = Gauges.of(config, state_dir(config), STUCK_S, root)
    if config.metrics:
        return gauges, gauges.sample(time.monotonic(), {}).gauges
    return gauges, {} if (level := gauges.battery()) is None else {"battery_ratio": level}


def energy_source(config: AgentConfig, gauges: Gauges) -> str:
    """Like `Meter.source`, 'unknown' without one, and why a sensor does not measure. ConfigError if that is the configured sensor."""
    meter, name = gauges.meter, config.energy.reader
    if (why := meter.silent.get(name, ON_MAINS)) != ON_MAINS:
        raise ConfigError(f"energy.reader: this machine has no readable {name} ({why}); use auto or model, or give this user the right to read it")
    resting = ", while the battery is not discharging" if ON_MAINS in meter.silent.values() else ""
    return meter.warning.removeprefix("energy is ") if meter.warning else f"{meter.source or 'unknown'}{resting}"


def _sensors(config: AgentConfig, gauges: Gauges, measured: dict[str, float]) -> str:
    """A sensor that fails is only named, because the agent runs without it."""
    forms = {"temperature_celsius": "temperature {:.0f} °C", "battery_ratio": "battery {:.0%}"}
    found = [form.format(measured[name]) for name, form in forms.items() if name in measured]
    found += [text for subject, text in gauges.warnings.items() if text and subject != "energy"]
    return "; ".join(found) or ("none for temperature or battery" if config.metrics else "off (`metrics: false`)")


def _withheld_errors(config: AgentConfig) -> list[WithheldError]:
    """The full texts of errors that jobs could not report. They are past, and so no problem of this check."""
    folders = {state_dir(config)} if config.state_dir else {state_dir(config), SERVICE_STATE}
    found = []
    for folder in sorted(folders):
        try:
            found += recorded(folder)
        except ConfigError as error:
            os.write(2, f"fog-agent: {error}\n".encode())
    return found


def _current(config: AgentConfig) -> AgentConfig:
    """With the newest certificate."""
    return renewed(renewed(config, state_dir(config)), SERVICE_STATE)


def _identity(config: AgentConfig) -> str:
    from fog_common.identity.certificate_check import checked_certificates

    config = _current(config)
    line = checked_certificates(config.node, config.broker, config.identity)
    return f"certificate {line}" if config.identity is not None else "none: this node cannot take part in sealed jobs"


def _broker(config: AgentConfig) -> str:
    """Connect as this node and subscribe to its own inbox, which checks name, password and access list."""
    events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
    config = _current(config)
    bus = MqttBus(config.broker, f"{config.node}_check", events.put)
    bus.subscribe(*topics.inbox_filters(config.fleet, config.site, config.node, topics.CONTROL), qos=1)
    where, began = config.broker.where, time.monotonic()
    bus.start()
    try:
        event = events.get(timeout=CONNECT_S)
    except queue.Empty:
        raise Unreachable(f"cannot reach the broker at {where}: no answer within {CONNECT_S:g} s") from None
    finally:
        bus.close()
    match event:
        case Connected(_, ()):
            return f"answers at {where} {'with' if config.broker.has_tls else 'without'} TLS after {1000 * (time.monotonic() - began):.0f} ms"
        case Connected(_, refused):
            raise Refused(f"the broker at {where} refuses {config.broker.login} its inbox ({', '.join(refused)}); {NO_INBOX}")
        case Disconnected(why, True):
            raise Refused(why)
        case Disconnected(why):
            raise Unreachable(why if where in why else f"cannot reach the broker at {where}: {why}")
        case _:
            raise Unreachable(f"the broker at {where} behaves unexpectedly")


def _is_socket(path: str) -> bool:
    try:
        return stat.S_ISSOCK(os.stat(path).st_mode)
    except OSError:
        return False
