"""`fog-coordinator install`, which writes the files that make the coordinator a systemd service."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fog_common.bus.tls import check_plain_text
from fog_common.errors import ConfigError
from fog_common.identity.pem_files import PEM_CONFIG_KEYS
from fog_common.system.systemd_units import CONFIG_DIR, SystemdUnit, read_if_present
from fog_coordinator.shell.config import load_config
from fog_coordinator.shell.message_sender import MessageSender

UNIT: Final = SystemdUnit("fog-coordinator")
CREDENTIAL_KEYS: Final = (*PEM_CONFIG_KEYS, "broker.password_file", "ca_key", "store.tls_ca")
"""The configuration keys that name files with passwords, certificates or private keys."""


def plan_service_files(config_path: Path, prefix: Path = Path("/")) -> dict[Path, str]:
    """Return the content of each file to install, by its path below `prefix`, which stands for the root directory.

    Raises:
        ConfigError: The configuration cannot run as a service, or the key of its certificate authority (CA) differs
            from the installed one.
    """
    config = load_config(config_path)
    check_plain_text(config.broker)  # refuses a remote broker without TLS, unless `insecure` is set
    MessageSender(config.notify)  # only to check the addresses
    if config.state_dir:
        raise ConfigError(
            f"{config_path}: state_dir: leave it out for a service, systemd gives it /var/lib/foglearn-coordinator"
        )
    if 0 < config.metrics.port < 1024:
        raise ConfigError(
            f"{config_path}: metrics.port: the service may not open ports below 1024; choose a higher one"
        )
    files = UNIT.plan_files(config_path, CREDENTIAL_KEYS, prefix)
    ca_key_path = CONFIG_DIR / Path(config.ca_key).name
    if config.ca_key and read_if_present(prefix / ca_key_path) not in {None, files[ca_key_path]}:
        raise ConfigError(
            f"{config_path}: ca_key: {prefix / ca_key_path} is the key of another CA, "
            "and would be lost; move it away first"
        )
    return files
