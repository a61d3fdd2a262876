"""`fog-agent join` turns an enrolment token into a private key, a certificate and a configuration.

It is run once on a new machine, to make it a node of a fleet. An operator gets the token from `fogctl enroll`, which
prints it as one line, so error messages call it "the line". The token holds the broker's address and a one-time login,
`token.key`, with which the node asks the coordinator for its certificate.
"""

from __future__ import annotations

import contextlib
import glob
import logging
import os
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from fog_agent.commands import install
from fog_agent.commands.consent import with_consent
from fog_agent.commands.enrolment import EnrolmentClient, check_not_expired, one_time_broker
from fog_agent.shared.config import AgentConfig
from fog_common import config
from fog_common.config.editing import parse_mapping, replace_keys
from fog_common.config.reader import MAX_BYTES
from fog_common.errors import ConfigError, Refused
from fog_common.identity.enrolment_token import EnrolmentToken
from fog_common.identity.keys import PrivateKey, certificate_pem, generate_key, private_key_pem, read_key
from fog_common.identity.pem_files import resolve_pem_paths
from fog_common.ids import CLOUD_SITE, validate_id
from fog_common.system.bounded_reads import read_at_most
from fog_common.system.credentials import write_text_atomically
from fog_common.system.systemd_units import UNIT_DIR
from fog_common.wire.security.enrolment import EnrolAnswer

PASSWORD_KEYS: Final = ("username", "password", "password_file")


def join(
    token: EnrolmentToken,
    path: Path,
    keep_broker: bool = False,
    prefix: Path | None = None,
    alarms_for: Sequence[str] = (),
) -> EnrolAnswer:
    """Enrol this node, and write its configuration, key and certificates.

    Args:
        token: The enrolment token, which can get a certificate for only one private key.
        path: The configuration file to create or complete. The key and certificates are written next to it.
        keep_broker: Whether to enrol at the broker that the file already names, and keep those settings.
        prefix: The root directory in which the service will be installed afterwards, if it will. The installation is
            checked before the token is used.
        alarms_for: Operators to add to the labellers. With any, the policy also lets the node report its alarms.

    Returns:
        The coordinator's answer.

    Raises:
        ConfigError: The configuration is invalid or belongs to another node, or a file cannot be used.
        Refused: The token was rejected, or this user may not write the files.
        Unreachable: The broker or the coordinator does not answer.
    """
    logging.getLogger().addHandler(logging.NullHandler())  # MQTT errors are raised, so do not log them too
    # A token without a port for its one-time login works only with a broker user that the node already has.
    keep_broker = keep_broker or not token.password_port
    text = _read_existing_text(path)
    existing_settings = parse_mapping(text, str(path))
    document = config.compose(text, str(path)) if existing_settings else config.Document({}, str(path))
    existing_config = _existing_config(token, path, document, keep_broker)
    if alarms_for:  # fail before the token is used
        with_consent(text, [validate_id(name, "--alarms-for") for name in alarms_for])
    if prefix is not None:
        _check_installable(existing_config, path, prefix)
    with contextlib.ExitStack() as stack:
        if keep_broker:
            broker = existing_config.broker
            user = token.node
            site = existing_config.site
        else:
            broker = stack.enter_context(one_time_broker(token))
            user = token.key.user
            # The node has no site yet, so it uses the coordinator's.
            site = CLOUD_SITE
        # The name ends in the token's login name, which begins with "enrol_", so each token has its own pending key.
        pending_key_path = path.absolute().with_name(f"{path.stem}.key.{token.key.user}")
        is_new_key = not os.path.exists(pending_key_path)
        key = _load_or_create_key(pending_key_path)
        client = stack.enter_context(EnrolmentClient(token, key, broker, user, site))
        try:
            answer = client.request_certificate()
        except Refused:
            if is_new_key:  # an older key stays, as an earlier attempt may have used the token for it
                pending_key_path.unlink()
            raise
        check_not_expired(token, answer, time.time())  # the pending key stays: the token was used for it
        settings = _enrolled_settings(token, answer, path.stem, existing_settings.get("broker") or {}, keep_broker)
        text = replace_keys(text, settings)
        _write_enrolment_files(path, key, answer, with_consent(text, alarms_for) if alarms_for else text)
        client.confirm_stored()
    return answer


def _read_existing_text(path: Path) -> str:
    with _translate_file_errors(path):
        try:
            return re.sub(r"\r\n?", "\n", config.decode_text(read_at_most(path, MAX_BYTES), str(path)))
        except FileNotFoundError:
            return ""


def _existing_config(token: EnrolmentToken, path: Path, document: config.Document, keep_broker: bool) -> AgentConfig:
    """Return the configuration as it is before joining. Raises ConfigError if it is invalid or another node's."""
    settings = document.root
    for key, expected in (("node", token.node), ("fleet", token.fleet)):
        # YAML reads a name such as 007 as a number, so compare the text as it was written.
        found = document.number_literals.get((key,), settings.get(key, expected))
        if found != expected:
            raise ConfigError(
                f"{path} belongs to {key} {found!r}, but the line is for {expected!r}; "
                f"use this machine's line, or remove `{key}:` from the file"
            )
    if keep_broker and not settings.get("broker"):
        raise ConfigError(
            f"{path}: broker: the node needs its own user to enrol; "
            "set host, port, tls_ca, username and password_file there first"
        )
    document_with_node = replace(document, root={**settings, "node": token.node})
    return resolve_pem_paths(document_with_node.to(AgentConfig), path)


def _check_installable(existing_config: AgentConfig, path: Path, prefix: Path) -> None:
    """Raise ConfigError or Refused if `fog-agent install` would fail."""
    if os.path.exists(path):
        install.plan_files(existing_config, path, prefix)
    else:
        install.UNIT.plan_unit_file(prefix)
    units_folder = prefix.absolute() / UNIT_DIR
    nearest_existing = next(folder for folder in (units_folder, *units_folder.parents) if os.path.exists(folder))
    if not os.access(nearest_existing, os.W_OK):
        raise Refused(f"may not write to {units_folder}; run it with sudo, or without --install")


def _load_or_create_key(pending_key_path: Path) -> PrivateKey:
    """Return the node's private key. It is stored as pending before the token is used, so that a retry has it too."""
    with _translate_file_errors(pending_key_path):
        if not pending_key_path.exists():
            pending_key_path.parent.mkdir(parents=True, exist_ok=True)
            write_text_atomically(pending_key_path, private_key_pem(generate_key()), secret=True)
    return read_key(str(pending_key_path), "the key of an earlier attempt")


def _identity_file_names(stem: str) -> dict[str, str]:
    """Return the configuration section `identity`, with file names that begin with `stem`."""
    return {"ca": f"{stem}-ca.crt", "certificate": f"{stem}.crt", "key": f"{stem}.key"}


def _enrolled_settings(
    token: EnrolmentToken, answer: EnrolAnswer, stem: str, broker: dict[str, Any], keep_broker: bool
) -> dict[str, Any]:
    """Return the configuration keys that enrolment sets. `broker` is the file's current `broker` section."""
    names = _identity_file_names(stem)
    if not keep_broker:
        broker = {key: value for key, value in broker.items() if key not in (*PASSWORD_KEYS, "host", "hosts")}
        broker |= {"hosts": token.host.split(",")} if "," in token.host else {"host": token.host}
        broker |= {"port": token.port, "tls_ca": names["ca"], "tls_cert": names["certificate"], "tls_key": names["key"]}
    if answer.insecure:  # the fleet does not encrypt its jobs end to end
        broker = {**broker, "insecure": True}
    return {
        "node": token.node,
        "tier": answer.tier,  # the node's level in the network: thing (a small device), edge, fog or cloud
        "site": answer.site,
        "fleet": token.fleet,
        "broker": broker,
        "identity": names,
    }


def _write_enrolment_files(path: Path, key: PrivateKey, answer: EnrolAnswer, text: str) -> None:
    names = _identity_file_names(path.stem)
    with _translate_file_errors(path):
        write_text_atomically(path.with_name(names["ca"]), certificate_pem(answer.ca), secret=False)
        write_text_atomically(path.with_name(names["certificate"]), certificate_pem(answer.certificate), secret=False)
        write_text_atomically(path.with_name(names["key"]), private_key_pem(key), secret=True)
        write_text_atomically(path, text, secret=True)
        # Delete the pending keys of this attempt and of earlier ones.
        for pending_key_path in path.parent.glob(f"{glob.escape(names['key'])}.enrol_*"):
            pending_key_path.unlink()


@contextlib.contextmanager
def _translate_file_errors(path: Path) -> Iterator[None]:
    """Turn file errors in the folder of `path` into Refused or ConfigError, with advice for the user."""
    try:
        yield
    except PermissionError:
        raise Refused(
            f"may not use the files in {path.parent}; run it with sudo, or name a file of your own with --config"
        ) from None
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"cannot use {path}: {getattr(error, 'strerror', None) or error}; fix that, and run the same line again"
        ) from None
