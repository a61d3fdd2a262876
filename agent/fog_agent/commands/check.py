"""`fog-agent check` tells a node's owner whether the agent's configuration will work on this machine.

It runs every check that is possible without the agent's daemon, and reports all problems together. Each check returns
what to print, or raises a FogError.

It also finds out which ONNX Runtime execution providers work on this node.

A child process tries them, because the agent imports neither numpy nor onnxruntime.
"""

from __future__ import annotations

import importlib.util
import logging
import os
import stat
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import msgspec

from fog_agent.commands.broker_probe import probe_broker
from fog_agent.commands.consent import HOW_TO_CONSENT
from fog_agent.commands.source_check import Finding, SiteCheck
from fog_agent.daemon.certificate.renewer import with_renewed_certificate
from fog_agent.daemon.node.dataset_contents import inspect_datasets
from fog_agent.daemon.node.gauges import NodeSampler
from fog_agent.daemon.node.privacy_ledgers import check_budgets
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.daemon.recording.datasets import find_recorded_datasets
from fog_agent.daemon.run_in_child import run_module
from fog_agent.shared import hardware_probes
from fog_agent.shared.config import AgentConfig, datasets, state_dir
from fog_agent.shared.withheld_errors import WithheldError, read_withheld_errors
from fog_agent.worker.http.access import (
    PortInUse,
    bearer_token,
    disabled_reason,
    listen,
    server_tls_context,
    server_url,
)
from fog_common.cli import json_envelope
from fog_common.config import unknown_name_message
from fog_common.config.passwords import hide_passwords
from fog_common.energy.reader import ON_MAINS
from fog_common.errors import ConfigError, FogError, Refused
from fog_common.system.guarded_calls import STUCK_TIMEOUT_S
from fog_common.system.memory import machine_memory
from fog_common.wire import topics
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.text import printable

DOCS_HINT = "see `fogctl docs serve`"


def check_providers(configured: Sequence[str] | None) -> str:
    """Describe the working providers for `fog-agent check`.

    `configured` is the key `providers` of the agent's configuration. Raises ConfigError if one of those does not work.
    """
    if configured is not None and list(configured) == ["cpu"]:
        return "cpu, as configured"
    if importlib.util.find_spec("onnxruntime") is None:
        if configured:
            raise ConfigError(
                "providers: onnxruntime is not installed; "
                f"install a build with {configured[0]} ({DOCS_HINT}), or remove the key"
            )
        return "none: onnxruntime is not installed, so this node cannot serve"
    output, failure = run_module("fog_learning.serving.providers.survey", *(configured or ()))
    if failure and configured:
        raise ConfigError(f"providers: onnxruntime cannot be tried: {failure}; install it again ({DOCS_HINT})")
    if failure:
        return f"unknown: onnxruntime cannot be tried: {failure}"
    # The child's last line maps each accelerator to its error, which is empty if it works.
    error_by_provider = msgspec.json.decode(output.splitlines()[-1], type=dict[str, str])
    failures = "; ".join(f"{name} does not work: {reason}" for name, reason in error_by_provider.items() if reason)
    if failures and configured:
        raise ConfigError(f"providers: {failures}; correct that ({DOCS_HINT}), or take it off the list")
    if not error_by_provider:
        return f"cpu; this build of ONNX Runtime has no accelerator ({DOCS_HINT})"
    working = [name for name, reason in error_by_provider.items() if not reason]
    summary = ", ".join([*working, "cpu"])
    return f"{summary}; {failures}" if failures else summary


SERVICE_STATE_DIR: Final = Path("/var/lib/foglearn-agent")
"""The state folder of the systemd service, whose certificate may be newer than the configured one."""
INBOX_REFUSED_HINT: Final = "correct its access list, unless the node is revoked (`fogctl node list`)"


def check(config: AgentConfig, as_json: bool = False, picture_folder: Path | None = None, pin_folder: str = "") -> int:
    """Run all checks and print the results.

    Args:
        picture_folder: Where to save a picture of each camera, if anywhere.
        pin_folder: Where the agent keeps the certificates of its cameras.

    Returns:
        0, or the exit code of the first problem: 2 for the configuration, 3 for an unreachable broker or camera, 4 for
        a refusal.
    """
    logging.getLogger("fog_common.bus").addHandler(logging.NullHandler())  # its errors are reported as problems
    results: dict[str, Any] = {"node": config.node, "tier": config.tier, "site": config.site}
    problems: list[FogError] = []
    sampler, readings = take_first_sample(config)
    site = SiteCheck(config, picture_folder, pin_folder)
    for name, run_check in (
        ("state_dir", _check_state_dir),
        ("datasets", lambda config: _check_datasets(config, problems)),
        ("weights", _check_weights),
        ("workers", _check_workers),
        ("providers", lambda config: check_providers(config.providers)),  # ONNX Runtime's execution providers
        ("energy", lambda config: check_energy_source(config, sampler)),
        ("sensors", lambda config: _describe_sensors(config, sampler, readings)),
        ("policy", lambda config: _check_policy(config, sampler)),
        ("http", _check_http),
        ("identity", _check_identity),
        ("broker", _check_broker),
        ("brokers", lambda _: site.brokers(problems)),
        ("sources", lambda _: site.sources(problems)),
        ("errors", _withheld_errors),
    ):
        try:
            results[name] = run_check(config)
        except FogError as error:
            problems.append(error)
    if as_json:
        if problems:
            combined_error = type(problems[0])("; ".join(map(str, problems)))
            document = json_envelope.error_json(combined_error, combined_error.exit_code)
        else:
            document = json_envelope.success_json(msgspec.to_builtins(results))
        print(document)  # noqa: T201
    else:
        for key, value in results.items():
            if key in ("brokers", "sources") and not value:
                continue  # none is configured, or their failures follow
            if isinstance(value, list):
                lines = [item.text for item in value if isinstance(item, DatasetContents | WithheldError | Finding)]
            else:
                lines = [str(value)]
            # `lines` is empty for a list of plain names, which are printed on one line.
            printable_lines = [printable(line) for line in lines] or [printable(", ".join(value)) or "none"]
            indented_line_break = "\n" + " " * 11
            print(f"{key:<10} {indented_line_break.join(printable_lines)}")  # noqa: T201
        for problem in problems:
            os.write(2, f"fog-agent: {problem}\n".encode())
    return problems[0].exit_code if problems else 0


def _check_state_dir(config: AgentConfig) -> str:
    folder = state_dir(config)
    try:
        with closing(StateDir(folder)) as state:
            if warning := state.read_only_warning():
                raise ConfigError(f"state_dir: {warning}")
    except Refused as error:  # a running daemon holds the folder's lock, which is no problem
        return str(error).partition(";")[0]  # without the advice that follows the semicolon
    free = hardware_probes.disk_free_bytes(folder)
    return f"{folder}, free space unknown" if free is None else f"{folder}, {free / 1e9:.1f} GB free"


def _check_datasets(config: AgentConfig, problems: list[FogError]) -> list[DatasetContents]:
    """Return what the node's data sets contain, and add the configured ones that are unreadable to `problems`.

    An unreadable folder in $FOGLEARN_DATA is not a problem, because it need not be a data set.
    """
    missing = [f"{name} ({hide_passwords(path)})" for name, path in datasets(config).items() if not Path(path).exists()]
    if missing:
        raise ConfigError(f"datasets: not found: {', '.join(missing)}; correct the paths")
    recorded = find_recorded_datasets(config, state_dir(config))
    photo_paths = {name: path for name, path in recorded.paths.items() if name not in recorded.tables}
    contents = inspect_datasets(datasets(config) | photo_paths, memory_mb=config.memory_mb)
    contents += [recorded.table_contents(name) for name in recorded.paths if name in recorded.tables]
    for dataset in contents:
        # `open` means that the files are only ambiguous, which does not affect a job that says how to read them.
        if dataset.problem and not dataset.open and dataset.name in config.datasets:
            problems.append(ConfigError(f"datasets: {dataset.text}"))
    return contents


def _check_weights(config: AgentConfig) -> list[str]:
    missing = [f"{name} ({path})" for name, path in config.weights.items() if not Path(path).expanduser().is_file()]
    if missing:
        raise ConfigError(f"weights: not found: {', '.join(missing)}; correct the paths")
    return sorted(config.weights)


def _check_workers(config: AgentConfig) -> str:
    """Check what the workers need: memory, the allowed modules, the spawner and torch."""
    total, _ = machine_memory()
    if total > 0 and config.memory_mb * 1_000_000 > total:
        raise ConfigError(f"memory_mb: {config.memory_mb} MB is more than the {total // 1000000} MB of this machine")
    for allowed in config.allow_models:  # package.module[:Factory][@digest]
        module = allowed.partition("@")[0].partition(":")[0]
        if importlib.util.find_spec(module.partition(".")[0]) is None:
            raise ConfigError(
                f"allow_models: no module {module!r} can be imported here; "
                "install it beside foglearn, or name its folder in PYTHONPATH"
            )
    if config.methods:
        from fog_learning.core.registry import METHODS

        METHODS.allow(config.methods)  # raises ConfigError unless one installed package offers each learning method
    if config.spawner and not _is_socket(config.spawner):
        raise ConfigError(
            f"spawner: no socket at {config.spawner}; "
            f"start `python -m fog_agent.worker.spawner --socket {config.spawner}` first"
        )
    if not hardware_probes.can_train(config):
        return (
            "torch is not installed, and sensors, serving and the models ridge, kmeans and detector need none; "
            "to train other models here, install the package foglearn-agent-torch, "
            "or torch from PyTorch's CPU index (see `fogctl docs install`)"
        )
    spawner_note = ", forked from a warm spawner" if config.warm_spawner else ""
    return f"{config.max_workers} at a time, backend {config.backend}{spawner_note}"


def _check_policy(config: AgentConfig, sampler: NodeSampler) -> str:
    """Check the policy, in which the owner limits the node's jobs, daily usage and differential privacy budgets."""
    if config.policy.methods:
        from fog_learning.core.registry import METHODS

        known_methods = sorted({*METHODS, *config.methods})
        # Besides learning methods, the policy may allow "stats": queries for the statistics of a data set.
        if unknown := [name for name in config.policy.methods if name not in (*known_methods, "stats")]:
            raise ConfigError(
                f"policy.methods: {unknown[0]!r} is not a learning method of this node, "
                f"which has {', '.join(known_methods)}"
            )
    if config.policy.day.joules is not None and not sampler.meter.source:
        raise ConfigError(
            "policy.day.joules: the energy of this node is unknown, so the limit would never be reached; "
            "set energy.idle_w, or remove the limit"
        )
    check_budgets(config)
    text = config.policy.text
    if config.sources and config.policy.alarms is None:
        text += f"; alarms are withheld from the coordinator: to report them, {HOW_TO_CONSENT}"
    if unknown := [name for name in config.policy.record.sources if name not in config.sources]:
        hint = unknown_name_message(unknown[0], list(config.sources), "source")
        return f"{text}; warning: policy.record.sources names {unknown[0]}: {hint}"
    return text


def _check_http(config: AgentConfig) -> str:
    """Check the HTTP settings. A port in use is no error: our worker may hold it, or the node may never serve."""
    http = config.http
    if reason := disabled_reason(http):
        return f"models answer over the broker only: {reason}"
    bearer_token(http, "label_token_file")  # for the web page that labels examples; raises if the file is unusable
    token = bearer_token(http)
    tls = server_tls_context(http)
    text = server_url(http, http.port) if http.port else f"a free port of {http.host}"
    if not token:
        text += ", for this machine only"
    elif tls:
        text += ", with a token"
    else:
        text += ", with a token that is sent unencrypted without tls_cert"
    try:
        listen(http).close()
    except PortInUse:
        return f"{text}; the port is in use, so unless a job of this agent has it, choose another http.port"
    return text


def take_first_sample(config: AgentConfig, root: Path = Path("/")) -> tuple[NodeSampler, dict[str, float]]:
    """Return a sampler of the machine's load and sensors, like the daemon's, and its first readings.

    Unlike the daemon, this waits until each sensor has answered or is considered stuck.
    """
    sampler = NodeSampler.from_config(config, state_dir(config), STUCK_TIMEOUT_S, root)
    if config.metrics:
        return sampler, sampler.sample(time.monotonic(), {}).gauges
    level = sampler.battery()
    return sampler, {} if level is None else {"battery_ratio": level}


def check_energy_source(config: AgentConfig, sampler: NodeSampler) -> str:
    """Describe where the node's energy readings come from, and why a sensor is not measuring.

    Raises ConfigError if the sensor that `energy.reader` names cannot be read.
    """
    meter = sampler.meter
    name = config.energy.reader
    # ON_MAINS is no fault. It means that a battery cannot measure consumption while the machine is plugged in.
    if (reason := meter.sensor_failures.get(name, ON_MAINS)) != ON_MAINS:
        raise ConfigError(
            f"energy.reader: this machine has no readable {name} ({reason}); "
            "use auto or model, or give this user the right to read it"
        )
    mains_note = ", while the battery is not discharging" if ON_MAINS in meter.sensor_failures.values() else ""
    if meter.warning:
        return meter.warning.removeprefix("energy is ")
    return f"{meter.source or 'unknown'}{mains_note}"


def _describe_sensors(config: AgentConfig, sampler: NodeSampler, readings: dict[str, float]) -> str:
    """Describe the sensors' readings and faults. A fault is no error, because the agent runs without the sensor."""
    templates = {"temperature_celsius": "temperature {:.0f} °C", "battery_ratio": "battery {:.0%}"}
    parts = [template.format(readings[name]) for name, template in templates.items() if name in readings]
    parts += [text for subject, text in sampler.warnings.items() if text and subject != "energy"]
    return "; ".join(parts) or ("none for temperature or battery" if config.metrics else "off (`metrics: false`)")


def _withheld_errors(config: AgentConfig) -> list[WithheldError]:
    """Return the full text of the job errors that were kept on this node because they may quote its data.

    They are past, so they do not fail the check.
    """
    folders = {state_dir(config)} if config.state_dir else {state_dir(config), SERVICE_STATE_DIR}
    errors = []
    for folder in sorted(folders):
        try:
            errors += read_withheld_errors(folder)
        except ConfigError as error:
            os.write(2, f"fog-agent: {error}\n".encode())
    return errors


def _with_newest_certificate(config: AgentConfig) -> AgentConfig:
    """Return the configuration with a renewed certificate from its own or the service's state folder, if any."""
    renewed = with_renewed_certificate(config, SERVICE_STATE_DIR)
    return renewed if renewed != config else with_renewed_certificate(config, state_dir(config))


def _check_identity(config: AgentConfig) -> str:
    """Check the node's certificate and key, which it needs for sealed (end-to-end encrypted) jobs."""
    from fog_common.identity.certificate_check import check_certificates

    config = _with_newest_certificate(config)
    line = check_certificates(config.node, config.broker, config.identity)
    return f"certificate {line}" if config.identity is not None else "none: this node cannot take part in sealed jobs"


def _check_broker(config: AgentConfig) -> str:
    """Connect as this node and subscribe to its inbox topics, which tests name, password and access list."""
    broker = _with_newest_certificate(config).broker
    inbox = topics.inbox_filters(config.fleet, config.site, config.node, topics.CONTROL)
    text, refused_filters = probe_broker(broker, config.node, inbox)
    if refused_filters:
        raise Refused(
            f"the broker at {broker.address_text} refuses {broker.login_text} its inbox "
            f"({', '.join(refused_filters)}); {INBOX_REFUSED_HINT}"
        )
    return text


def _is_socket(path: str) -> bool:
    try:
        return stat.S_ISSOCK(os.stat(path).st_mode)
    except OSError:
        return False
