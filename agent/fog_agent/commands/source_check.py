"""Opens the node's cameras, sensors and site brokers for `fog-agent check`, and shows one reading of each source.

All are tried at the same time, so that a few dead cameras take no longer than one.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_agent.commands.broker_probe import probe_broker
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.source_config import SiteBroker, SourceConfig
from fog_agent.sources.base import Photo, Reading, Source
from fog_agent.sources.opening import open_source
from fog_common.bus.tls import is_loopback
from fog_common.cli.extras import missing_extra_error
from fog_common.errors import ConfigError, FogError, Refused, Unreachable
from fog_common.system.threads import start_thread
from fog_common.wire.text import format_list

OPEN_TIMEOUT_S: Final = 20.0
"""How long a source has for its first frame. Some cameras send a keyframe only every 10 s."""
LISTEN_S: Final = 5.0
"""How long a sensor is listened to, because its quantities may come on a topic each."""
STUCK_AFTER_S: Final = 40.0
"""When a check is given up, such as that of a folder whose file server has gone."""
POLL_S: Final = 0.1
MAX_SHOWN_VALUES: Final = 20


class Finding(Struct, frozen=True):
    """A source or a site broker that has passed its check."""

    name: str
    detail: str
    warning: str = ""
    """What may be wrong although the check has not failed, with the remedy."""

    @property
    def text(self) -> str:
        return f"{self.name}: {self.detail}" + (f"; warning: {self.warning}" if self.warning else "")


class SiteCheck:
    """Starts the checks of all sources and site brokers. With `picture_folder`, a picture of each camera is saved."""

    def __init__(self, config: AgentConfig, picture_folder: Path | None = None, pin_folder: str = "") -> None:
        self._config = config
        self._picture_folder = picture_folder
        self._pin_folder = pin_folder
        self._deadline = time.monotonic() + STUCK_AFTER_S
        self._brokers = {name: _start(partial(self._check_broker, name)) for name in config.brokers}
        self._sources = {name: _start(partial(self._check_source, name)) for name in config.sources}

    def sources(self, problems: list[FogError]) -> list[Finding]:
        """Wait for the sources. Return those that work, and add the failures of the others to `problems`."""
        return self._collect("sources", self._sources, problems)

    def brokers(self, problems: list[FogError]) -> list[Finding]:
        """Wait for the site's brokers. Return those that work, and add the failures of the others to `problems`."""
        return self._collect("brokers", self._brokers, problems)

    def _collect(self, section: str, checks: Mapping[str, Future[Finding]], problems: list[FogError]) -> list[Finding]:
        findings = []
        for name, future in checks.items():
            key = f"{section}.{name}"
            try:
                findings.append(future.result(max(self._deadline - time.monotonic(), 0)))
            except FogError as error:
                problems.append(error if str(error).startswith(key) else type(error)(f"{key}: {error}"))
            except TimeoutError:
                problems.append(Unreachable(f"{key}: no answer within {STUCK_AFTER_S:g} s; check its connection"))
            except ModuleNotFoundError as error:
                problems.append(ConfigError(f"{key}: {missing_extra_error(error) or error}"))
        return findings

    def _check_broker(self, name: str) -> Finding:
        broker = self._config.brokers[name]
        try:
            connection_text, _ = probe_broker(broker.connection(), self._config.node)
        except FogError as error:
            # The bus words its errors for the section `broker`, which has the same keys and also `password`.
            text = re.sub(r"\bbroker\.password\b", "broker.password_file", str(error))
            text = re.sub(r"\bbroker\.(?=(password_file|username|tls\w*|host|port)\b)", f"brokers.{name}.", text)
            if isinstance(error, Unreachable):
                text += "; check `host` and `port`, and that the broker runs"
            raise type(error)(text) from None
        is_exposed = broker.password_file and not broker.connection().has_tls and not is_loopback(broker.host)
        warning = "the password is sent unencrypted; set `tls_ca` or `tls: true` if the broker has TLS"
        return Finding(name, f"{connection_text}; {self._describe_events(broker)}", warning if is_exposed else "")

    def _describe_events(self, broker: SiteBroker) -> str:
        if not broker.publish_under:
            return "it takes no events, because it has no `publish_under`"
        text = f"events would go to {broker.publish_under}/{self._config.node}/MODEL/SOURCE/events"
        if any(each.machine or each.names_machines for each in self._config.sources.values()):
            text += f", those of named machines to {broker.publish_under}/machines/MACHINE/MODEL/SOURCE/events"
        discovery_text = f", and discovery to {broker.discovery_prefix}/" if broker.discovery else ""
        return f"{text}{discovery_text} (the right to write there is not tested)"

    def _check_source(self, name: str) -> Finding:
        config = self._config.sources[name]
        if config.mqtt is not None and isinstance(error := self._brokers[config.mqtt.broker].exception(), FogError):
            raise type(error)(f"it cannot be read until brokers.{config.mqtt.broker} works")
        # The whole image is read, so that the picture can show where the region lies in it.
        any_frame = replace(config, region=None, parts=False)
        with contextlib.closing(
            open_source(name, any_frame, self._config.brokers, pin_folder=self._pin_folder)
        ) as source:
            source.start()
            if config.mqtt is not None:
                detail, warning = _check_sensor(source)
            elif config.folder:
                detail, warning = self._check_folder(name, source)
            else:
                detail, warning = self._check_camera(name, source)
        return Finding(name, f"{config.text}, {detail}", warning)

    def _check_camera(self, name: str, source: Source) -> tuple[str, str]:
        config = self._config.sources[name]
        deadline = time.monotonic() + OPEN_TIMEOUT_S
        while not (frames := source.read(POLL_S)):
            health = source.health()
            if health.state == "failed" and config.device and "busy" in health.problem:
                return "in use", "the agent or another program reads it; stop that to see a frame here"
            if health.state == "failed":
                raise _camera_error_type(config, health.problem)(f"{config.text}: {health.problem}")
            if time.monotonic() > deadline:
                raise Unreachable(
                    f"{config.text}: no frame came within {OPEN_TIMEOUT_S:g} s; check that a player such as VLC shows it"
                )
        frame = frames[-1]
        assert isinstance(frame, Photo)
        return f"a frame of {self._describe_picture(name, BytesIO(frame.content))}", frame.problem

    def _check_folder(self, name: str, source: Source) -> tuple[str, str]:
        """A source gives only the photos that arrive from now on, so this shows the last one that is there."""
        from fog_agent.commands.source_pictures import newest_photo

        folder = self._config.sources[name].folder
        while (health := source.health()).state == "connecting":
            source.read(POLL_S)
        if health.state == "failed":
            raise ConfigError(f"{folder}: {health.problem}")
        path = newest_photo(folder)
        if path is None:
            return "readable", "it has no photo yet; check that the camera saves its photos there"
        shown_path = path.relative_to(folder)
        try:
            return f"readable; the newest photo, {shown_path}, has {self._describe_picture(name, path)}", ""
        except OSError:
            return "readable", f"the newest photo, {shown_path}, is damaged, unreadable or still being written"

    def _describe_picture(self, name: str, file: Path | BytesIO) -> str:
        from fog_agent.commands.source_pictures import describe_picture

        save_as = self._picture_folder / f"{name}.jpg" if self._picture_folder else None
        return describe_picture(file, self._config.sources[name].region, save_as)


def _start(check: Callable[[], Finding]) -> Future[Finding]:
    """Run a check in a thread. Unlike those of a pool, a thread that is stuck does not keep the command from ending."""
    future: Future[Finding] = Future()

    def run() -> None:
        try:
            future.set_result(check())
        except Exception as error:
            future.set_exception(error)

    start_thread("check", run)
    return future


def _camera_error_type(config: SourceConfig, problem: str) -> type[FogError]:
    if not config.address:
        return ConfigError
    return Refused if "(401)" in problem or "(403)" in problem else Unreachable


def _check_sensor(source: Source) -> tuple[str, str]:
    """Listen for a while, and describe the latest value of each quantity. Return that and a warning."""
    values: dict[str, float | str] = {}
    machines = set()
    deadline = time.monotonic() + LISTEN_S
    while time.monotonic() < deadline:
        for reading in source.read(POLL_S):
            assert isinstance(reading, Reading)
            values.update(reading.values)
            machines.add(reading.machine)
    health = source.health()
    if health.state == "failed":
        raise Refused(health.problem)
    if not values:
        return f"quiet for {LISTEN_S:g} s, which is normal if it publishes rarely or only on change", health.problem
    shown = [
        f"{name} = {value!r}" if isinstance(value, str) else f"{name} = {value:.10g}"
        for name, value in sorted(values.items())[:MAX_SHOWN_VALUES]
    ]
    if len(values) > MAX_SHOWN_VALUES:
        shown.append(f"and {len(values) - MAX_SHOWN_VALUES} more")
    if names := sorted(machines - {""}):
        shown.append(f"from the machines {format_list(names)}")
    return ", ".join(shown), health.last_fault
