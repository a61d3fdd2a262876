"""`fog-coordinator install`: the files that make the coordinator a service of systemd."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fog_common.bus.tls import check_plain_text
from fog_common.errors import ConfigError
from fog_common.identity.pem_files import NAMED_KEYS
from fog_common.system.systemd_units import ETC, Unit, present
from fog_coordinator.shell.config import load_config

UNIT: Final = Unit("fog-coordinator")
CREDENTIALS: Final = (*NAMED_KEYS, "broker.password_file", "ca_key", "store.tls_ca")


def planned(config_path: Path, prefix: Path = Path("/")) -> dict[Path, str]:
    """Path below the prefix -> content of each file. ConfigError for a configuration that cannot run as a service, or has another CA than the
    installed one."""
    config = load_config(config_path)
    check_plain_text(config.broker)
    if config.state_dir:
        raise ConfigError(f"{config_path}: state_dir: leave it out for a service, systemd gives it /var/lib/foglearn-coordinator")
    if 0 < config.metrics.port < 1024:
        raise ConfigError(f"{config_path}: metrics.port: the service may not open ports below 1024; choose a higher one")
    files = UNIT.planned(config_path, CREDENTIALS, prefix)
    key = ETC / Path(config.ca_key).name
    if config.ca_key and present(prefix / key) not in {None, files[key]}:
        raise ConfigError(f"{config_path}: ca_key: {prefix / key} is the key of another CA, and would be lost; move it away first")
    return files
