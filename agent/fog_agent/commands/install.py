"""`fog-agent install` sets up a node's agent as a systemd service.

It validates the configuration, and installs it with the unit file and the drop-ins (files that override settings of the
unit) which this machine needs.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from fog_agent.shared.config import AgentConfig, load_config
from fog_agent.shared.source_paths import credential_files, media_paths
from fog_common.config import Document, read
from fog_common.errors import ConfigError
from fog_common.identity.pem_files import PEM_CONFIG_KEYS
from fog_common.system.board import has_nvidia_driver, is_jetson
from fog_common.system.systemd_units import SystemdUnit, is_hidden_from_services, unit_templates

UNIT: Final = SystemdUnit("fog-agent")
UNIT_STOP_TIMEOUT_S: Final = 60
"""The `TimeoutStopSec` in the unit file, after which systemd kills the service."""
STOP_MARGIN_S: Final = 15
CREDENTIAL_KEYS: Final = (
    *PEM_CONFIG_KEYS,
    "broker.password_file",
    "http.token_file",
    "http.label_token_file",
    "http.tls_cert",
    "http.tls_key",
)
"""The configuration keys that name certificates, keys and other secret files, which are installed with the service."""


def install(config_path: Path, prefix: Path = Path("/"), start: bool = True, print_only: bool = False) -> int:
    """Install the service below `prefix`, or only print the files with `print_only`, and return 0.

    Raises:
        ConfigError: The configuration cannot run as a service.
        Refused: This user may not write the files.
    """
    files = plan_files(load_config(config_path), config_path, prefix)
    print(UNIT.install(files, prefix, start, print_only))  # noqa: T201
    return 0


def plan_files(config: AgentConfig, config_path: Path, prefix: Path = Path("/")) -> dict[Path, str]:
    """Return the content of each file by its path below `prefix`.

    Raises ConfigError if the configuration cannot run as a service.
    """
    if config.state_dir:
        raise ConfigError(
            f"{config_path}: state_dir: leave it out for a service, systemd gives it /var/lib/foglearn-agent"
        )
    if config.spawner:  # the socket of an external process from which workers are forked
        raise ConfigError(
            f"{config_path}: spawner: a service starts its own workers; leave it out, or set `warm_spawner: true`"
        )
    if config.http.enabled and 0 < config.http.port < 1024:
        raise ConfigError(f"{config_path}: http.port: the service may not open ports below 1024; choose a higher one")
    # The paths as they are written, not yet absolute. Before `join`, the file may be empty or lack the node's name.
    document = read(config_path) if config.sources or config.brokers else Document({}, str(config_path))
    written = document.with_override("node", "node", config.node).to(AgentConfig)
    files = UNIT.plan_files(config_path, CREDENTIAL_KEYS, prefix, _site_credentials(written))
    _require_absolute_media_paths(written, document)
    files |= UNIT.plan_drop_in("paths", _mount_lines(config))
    # On SIGTERM the agent waits up to `drain_s` for its work to be moved, and then `stop_s` for its workers to exit.
    stop_timeout_s = config.drain_s + config.stop_s + STOP_MARGIN_S
    if stop_timeout_s > UNIT_STOP_TIMEOUT_S:
        files |= UNIT.plan_drop_in("stop", [f"TimeoutStopSec={stop_timeout_s:.0f}"])
    # `energy.reader` may name a power sensor. That sensor's drop-in grants more access, so it is added only then.
    drop_ins = [*_board_drop_ins(prefix), config.energy.reader]
    if any(source.device for source in config.sources.values()):
        drop_ins.append("camera")
    for name in drop_ins:
        template = unit_templates().get(f"boards/{name}.conf", "")
        _, _, service_section = template.partition("[Service]\n")
        files |= UNIT.plan_drop_in(name, service_section.splitlines())
    return files


def _site_credentials(config: AgentConfig) -> dict[str, str]:
    """Return the files with the passwords, keys and certificates of cameras and site brokers, by their dotted key."""
    return {
        f"{section}.{name}.{key}": file
        for section in ("sources", "brokers")
        for name, entry in getattr(config, section).items()
        for key, file in credential_files(entry).items()
    }


def _require_absolute_media_paths(written: AgentConfig, document: Document) -> None:
    """Raise ConfigError for a video or folder that the service, with its copy of the file, would seek elsewhere."""
    for name, source in written.sources.items():
        for key, path in media_paths(source).items():
            if not os.path.isabs(path):
                whole_path = os.path.abspath(Path(document.source).parent / os.path.expanduser(path))
                raise document.error(("sources", name, key), f"for a service write the whole path, {whole_path}")


def _mount_lines(config: AgentConfig) -> list[str]:
    """Return the settings that let the service read its files in hidden folders, such as /home and /tmp."""
    required = {Path(name).expanduser() for name in (*config.datasets.values(), *config.weights.values())}
    media = {Path(path) for source in config.sources.values() for path in media_paths(source).values()}
    media |= {Path(os.path.realpath(path)) for path in media}  # a link may lead into a hidden folder
    lines = []
    for path in filter(is_hidden_from_services, sorted(required | media)):
        skip_if_missing = "" if path in required else "-"  # a missing source must not keep the service from starting
        escaped = str(path).replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
        lines.append(f'BindReadOnlyPaths="{skip_if_missing}{escaped}"')
    # Nothing can be mounted below /home with `ProtectHome=yes`. `tmpfs` hides as much, and allows that.
    return ["ProtectHome=tmpfs", *lines] if lines else []


def _board_drop_ins(root: Path) -> list[str]:
    """Return the names of the drop-ins in `systemd/boards` that this machine needs."""
    if is_jetson(root):
        # The device list in nvidia.conf would block a Jetson's GPU. This name sorts after it, in case it is installed.
        return ["nvidia_jetson"]
    needed = {
        "pi": any((root / "dev" / name).exists() for name in ("vcio_gencmd", "vcio")),
        "nvidia": has_nvidia_driver(root),
    }
    return [name for name, is_needed in needed.items() if is_needed]
