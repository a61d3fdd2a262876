"""`fog-agent install` sets up a node's agent as a systemd service.

It validates the configuration, and installs it with the unit file and the drop-ins (files that override settings of the
unit) which this machine needs.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fog_agent.shared.config import AgentConfig, load_config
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
    files = UNIT.plan_files(config_path, CREDENTIAL_KEYS, prefix)
    # The unit hides folders such as /home and /tmp, so data sets and weight files in them must be mounted explicitly.
    paths = sorted({Path(name).expanduser() for name in (*config.datasets.values(), *config.weights.values())})
    files |= UNIT.plan_drop_in(
        "paths", (f'BindReadOnlyPaths="{path}"' for path in paths if is_hidden_from_services(path))
    )
    # On SIGTERM the agent waits up to `drain_s` for its work to be moved, and then `stop_s` for its workers to exit.
    stop_timeout_s = config.drain_s + config.stop_s + STOP_MARGIN_S
    if stop_timeout_s > UNIT_STOP_TIMEOUT_S:
        files |= UNIT.plan_drop_in("stop", [f"TimeoutStopSec={stop_timeout_s:.0f}"])
    # `energy.reader` may name a power sensor. That sensor's drop-in grants more access, so it is added only then.
    for name in (*_board_drop_ins(prefix), config.energy.reader):
        template = unit_templates().get(f"boards/{name}.conf", "")
        _, _, service_section = template.partition("[Service]\n")
        files |= UNIT.plan_drop_in(name, service_section.splitlines())
    return files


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
