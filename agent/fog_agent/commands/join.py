"""`fog-agent join`: a private key, its certificate and the configuration, from one line of `fogctl enroll`."""

from __future__ import annotations

import contextlib
import glob
import logging
import os
import re
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from fog_agent.commands import install
from fog_agent.commands.enrolment import Asking, check_valid, one_time_broker
from fog_agent.shared.config import AgentConfig
from fog_common import config
from fog_common.config.editing import keys_in, replaced
from fog_common.config.reader import MAX_BYTES
from fog_common.errors import ConfigError, Refused
from fog_common.identity.enrolment_token import Invitation
from fog_common.identity.keys import PrivateKey, certificate_text, key_text, new_key, read_key
from fog_common.identity.pem_files import located
from fog_common.ids import CLOUD_SITE
from fog_common.system.bounded_reads import read_at_most
from fog_common.system.credentials import write_whole
from fog_common.system.systemd_units import SYSTEMD
from fog_common.wire.security.enrolment import EnrolAnswer

PASSWORD_KEYS: Final = ("username", "password", "password_file")


def join(invitation: Invitation, path: Path, keep_broker: bool = False, prefix: Path | None = None) -> EnrolAnswer:
    """Spend the line; write the configuration at `path`, and key and certificates beside it. ConfigError, Refused, Unreachable.

    keep_broker: ask, and stay, at the broker that the file names. prefix: root of the file system in which the service is to be installed
    afterwards, which is tried before the line is spent.
    """
    logging.getLogger().addHandler(logging.NullHandler())  # errors of the bus are told once, below
    keep_broker = keep_broker or not invitation.password_port
    text = _present_text(path)
    keys = keys_in(text, str(path))
    present = _present(invitation, path, config.compose(text, str(path)) if keys else config.Document({}, str(path)), keep_broker)
    if prefix is not None:
        _check_service(present, path, prefix)
    with contextlib.ExitStack() as stack:
        if keep_broker:
            broker, user, site = present.broker, invitation.node, present.site
        else:
            broker, user, site = stack.enter_context(one_time_broker(invitation)), invitation.key.user, CLOUD_SITE
        draft = path.absolute().with_name(f"{path.stem}.key.{invitation.key.user}")
        is_new, key = not os.path.exists(draft), _drafted_key(draft)
        asking = stack.enter_context(Asking(invitation, key, broker, user, site))
        try:
            answer = asking.answer()
        except Refused:
            if is_new:  # otherwise an earlier try may have spent the line for it
                draft.unlink()
            raise
        check_valid(invitation, answer, time.time())  # the draft stays, because the line is spent for it
        _store(path, key, answer, replaced(text, _settings(invitation, answer, path.stem, keys.get("broker") or {}, keep_broker)))
        asking.confirm()
    return answer


def _present_text(path: Path) -> str:
    with _files(path):
        try:
            return re.sub(r"\r\n?", "\n", config.decoded(read_at_most(path, MAX_BYTES), str(path)))
        except FileNotFoundError:
            return ""


def _present(invitation: Invitation, path: Path, document: config.Document, keep_broker: bool) -> AgentConfig:
    """The configuration before the node joins. ConfigError if it is wrong, or that of another node."""
    keys = document.root
    for key, wanted in (("node", invitation.node), ("fleet", invitation.fleet)):
        if (found := document.written.get((key,), keys.get(key, wanted))) != wanted:
            raise ConfigError(
                f"{path} belongs to {key} {found!r}, but the line is for {wanted!r}; use this machine's line, or remove `{key}:` from the file"
            )
    if keep_broker and not keys.get("broker"):
        raise ConfigError(f"{path}: broker: the node needs its own user to enrol; set host, port, tls_ca, username and password_file there first")
    return located(replace(document, root={**keys, "node": invitation.node}).to(AgentConfig), path)


def _check_service(present: AgentConfig, path: Path, prefix: Path) -> None:
    """ConfigError or Refused if `fog-agent install` would fail."""
    if os.path.exists(path):
        install.planned(present, path, prefix)
    else:
        install.UNIT.itself(prefix)
    units = prefix.absolute() / SYSTEMD
    if not os.access(next(folder for folder in (units, *units.parents) if os.path.exists(folder)), os.W_OK):
        raise Refused(f"may not write to {units}; run it with sudo, or without --install")


def _drafted_key(draft: Path) -> PrivateKey:
    """The key for this line, which is on disk before the line is spent, so that a second try asks with the same one."""
    with _files(draft):
        if not draft.exists():
            draft.parent.mkdir(parents=True, exist_ok=True)
            write_whole(draft, key_text(new_key()), secret=True)
    return read_key(str(draft), "the key of an earlier attempt")


def _names(stem: str) -> dict[str, str]:
    """The section `identity`."""
    return {"ca": f"{stem}-ca.crt", "certificate": f"{stem}.crt", "key": f"{stem}.key"}


def _settings(invitation: Invitation, answer: EnrolAnswer, stem: str, broker: dict[str, Any], keep_broker: bool) -> dict[str, Any]:
    """The keys that enrolment decides. broker: the present section."""
    names = _names(stem)
    if not keep_broker:
        broker = {key: value for key, value in broker.items() if key not in (*PASSWORD_KEYS, "host", "hosts")}
        broker |= {"hosts": invitation.host.split(",")} if "," in invitation.host else {"host": invitation.host}
        broker |= {"port": invitation.port, "tls_ca": names["ca"], "tls_cert": names["certificate"], "tls_key": names["key"]}
    if answer.insecure:
        broker = {**broker, "insecure": True}
    return {"node": invitation.node, "tier": answer.tier, "site": answer.site, "fleet": invitation.fleet, "broker": broker, "identity": names}


def _store(path: Path, key: PrivateKey, answer: EnrolAnswer, text: str) -> None:
    names = _names(path.stem)
    with _files(path):
        write_whole(path.with_name(names["ca"]), certificate_text(answer.ca), secret=False)
        write_whole(path.with_name(names["certificate"]), certificate_text(answer.certificate), secret=False)
        write_whole(path.with_name(names["key"]), key_text(key), secret=True)
        write_whole(path, text, secret=True)
        for draft in path.parent.glob(f"{glob.escape(names['key'])}.enrol_*"):
            draft.unlink()


@contextlib.contextmanager
def _files(path: Path) -> Iterator[None]:
    """Errors of the files in the folder of `path`, as sentences."""
    try:
        yield
    except PermissionError:
        raise Refused(f"may not use the files in {path.parent}; run it with sudo, or name a file of your own with --config") from None
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot use {path}: {getattr(error, 'strerror', None) or error}; fix that, and run the same line again") from None
