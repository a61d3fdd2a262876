"""Loads the settings with which an operator connects to a fleet.

Options override the environment, which overrides `fogctl.yaml`, which overrides the defaults.

The docstrings of `Settings` become the user's reference.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from fog_common import config
from fog_common.bus.address import parse_address
from fog_common.bus.base import BrokerConfig
from fog_common.config.empty_keys import refuse_empty_keys
from fog_common.errors import ConfigError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.pem_files import resolve_pem_paths
from fog_common.ids import Id, validate_id
from fog_common.system.bounded_reads import MAX_SECRET_BYTES, read_text
from fog_common.wire.types import StrictStruct

RESTRICTING_KEYS: Final = ("identity",)


class Settings(StrictStruct):
    """The file `fogctl.yaml`."""

    fleet: Id = "main"
    """The name of the fleet. `--fleet` and `$FOGLEARN_FLEET` override it."""
    user: Id = "operator"
    """Your name as an operator, which is also your user name at the broker. `--user` and `$FOGLEARN_USER` override it.
    """
    broker: BrokerConfig = BrokerConfig()
    """How fogctl connects to the MQTT broker. `--broker` and `$FOGLEARN_BROKER` override the host and port."""
    methods: tuple[str, ...] = ()
    """Learning methods from installed packages that a job file may use (entry points in the group `foglearn.methods`).
    The built-in methods are always allowed.
    """
    identity: IdentityConfig | None = None
    """Your certificate and key as an operator. In a sealed fleet you need them to transfer models and to send inference
    requests.
    """
    signing_key: str = ""
    """A file with the private key that signs your projects and modules. If it is empty, fogctl uses
    `~/.config/foglearn/signing.pem`. `$FOGLEARN_SIGNING_KEY` overrides it.
    """


def load_settings(
    path: str | None = None,
    *,
    broker: str | None = None,
    fleet: str | None = None,
    user: str | None = None,
    password_file: str | None = None,
) -> Settings:
    """Load the configuration file, and apply the given options on top of it.

    Raises ConfigError if a file that was named is missing or invalid.
    """
    file = Path(path).expanduser() if path else config_home() / "fogctl.yaml"
    document = config.read(file) if path or file.exists() else config.Document({}, str(file))
    refuse_empty_keys(document, RESTRICTING_KEYS)
    file_settings = resolve_pem_paths(document.to(Settings), file)
    broker_config = file_settings.broker
    if broker is not None:
        host, port = parse_address(broker, broker_config.has_tls)
        broker_config = replace(broker_config, host=host, port=port, hosts=())  # `hosts` would take precedence
    user_name = validate_id(user, "--user") if user is not None else file_settings.user
    if broker_config.username and user is not None and broker_config.username != user:
        # The password in the file belongs to another user.
        broker_config = replace(broker_config, username=user, password="")
    if password_file is not None:
        password = _first_line(password_file)
        broker_config = replace(broker_config, username=user_name, password=password, password_file="")
    elif broker_config.password_file and not broker_config.password:
        password = _first_line(str(file.parent / Path(broker_config.password_file).expanduser()))
        broker_config = replace(broker_config, password=password, password_file="")
    signing_key = os.environ.get("FOGLEARN_SIGNING_KEY", "")
    if not signing_key and file_settings.signing_key:
        signing_key = str(file.parent / Path(file_settings.signing_key).expanduser())
    return replace(
        file_settings,
        fleet=validate_id(fleet, "--fleet") if fleet is not None else file_settings.fleet,
        user=user_name,
        broker=broker_config,
        signing_key=signing_key,
    )


def config_home() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "foglearn"


def _first_line(path: str) -> str:
    try:
        text = read_text(Path(path).expanduser(), MAX_SECRET_BYTES).strip()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"password file {path}: cannot read: {error}") from None
    if not text or "\n" in text:
        raise ConfigError(f"password file {path}: expected one line, the password")
    return text
