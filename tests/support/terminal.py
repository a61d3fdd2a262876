"""Runs fogctl against a simulated fleet on a fake terminal, so that tests get the same output on every machine."""

from __future__ import annotations

import io
import re
import shlex
import time
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from functools import cached_property
from typing import Any, Self

import msgspec
import pytest

from fog_common.bus.base import Received
from fog_common.ids import CLOUD_SITE
from fog_common.wire import topics
from fog_common.wire.api.requests import ApiRequest, ReplyBody
from fog_sim.coordinator import USER
from fog_sim.interfaces import Port
from fog_sim.links import WIRED
from fog_sim.network import Connection
from fog_sim.world import Simulation
from fogctl import app
from fogctl.session import Session
from foglearn.client import reply_body
from foglearn.settings import Settings

_COLOUR = re.compile(r"\x1b\[[0-9;]*m")


class _Tty(io.StringIO):
    encoding = "utf-8"

    def isatty(self) -> bool:
        return True


class SimClient:
    """Stands in for fogctl's client. Each request to the coordinator takes `request_delay_s` virtual seconds."""

    def __init__(self, world: Simulation, session: str = "00000000000a") -> None:
        self.world = world
        self.request_delay_s = 0.0
        self.user = USER
        self.session = session
        self.settings = Settings(fleet=world.fleet)
        self.on_file: Callable[[bytes], None] = lambda payload: None
        self.on_bulk: Callable[[topics.Route, bytes], None] = lambda route, payload: None
        self.bulk_kind = f"bulk~{session}"
        self.timeout_s = 10.0
        self.max_payload = 0
        self.signer = None
        self._received: list[Received] = []

    @cached_property
    def connection(self) -> Connection:
        """The connection to the simulated broker, for files and bulk data. Requests bypass the broker."""
        connection = Connection(
            self.world.broker,
            Port(WIRED),
            lambda event: self._received.append(event) if isinstance(event, Received) else None,
        )
        connection.subscribe(
            topics.from_coordinator(self.world.fleet, CLOUD_SITE, self.user, topics.files_kind(self.session))
        )
        connection.subscribe(*topics.inbox_filters(self.world.fleet, CLOUD_SITE, self.user, self.bulk_kind))
        connection.start()
        self.world.kernel.run(self.now() + 60.0, lambda: connection.online)
        return connection

    def now(self) -> float:
        return self.world.kernel.now

    def publish(self, topic: str, payload: bytes) -> None:
        self.connection.publish(topic, payload)

    def process_next_event(self, until: float) -> None:
        if self.connection.open and not self._received:
            self.world.kernel.run(until, lambda: bool(self._received))
        if self._received:
            event = self._received.pop(0)
            if (route := topics.parse(event.topic)).kind == self.bulk_kind:
                self.on_bulk(route, event.payload)
            else:
                self.on_file(event.payload)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def ask(self, request: ApiRequest[ReplyBody], *_: Any, **__: Any) -> ReplyBody:
        self.wait(self.request_delay_s)
        body: ReplyBody = reply_body(self.world.coordinator.reply(request.command, msgspec.to_builtins(request)))
        return body

    def wait(self, seconds: float) -> None:
        self.world.kernel.run(self.world.kernel.now + seconds)


class Terminal:
    """Runs commands in this process, and keeps their output without colours.

    Of a live display, only the final state is kept.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, width: int, world: Simulation) -> None:
        self.client = SimClient(world)
        self.json = False
        """Whether `--json` is added to every command but those that ask for help."""
        self.screens: list[tuple[str, str]] = []
        """(command, output) for each command so far."""
        for name, value in {"COLUMNS": str(width), "LINES": "200", "TERM": "dumb", "NO_COLOR": "1"}.items():
            monkeypatch.setenv(name, value)
        for name in ("FORCE_COLOR", "TTY_COMPATIBLE", "TTY_INTERACTIVE"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr("rich._console", None)  # the global console keeps the width that it first saw
        monkeypatch.setattr("typer.rich_utils.MAX_WIDTH", None)
        monkeypatch.setattr(time, "localtime", time.gmtime)
        monkeypatch.setattr(Session, "client", lambda *_, **__: self.client)
        monkeypatch.setattr("foglearn.job_polling.POLL_S", 0.0)
        monkeypatch.setattr("fogctl.commands.top._pump_for", lambda client, seconds: client.wait(6.0))

    def run_commands(self, *commands: str, request_delay_s: float = 0.0, code: int = 0) -> None:
        """Run commands that must end with the exit code `code`.

        Standard error is kept only if they fail, because otherwise it holds just progress notes.
        """
        self.client.request_delay_s = request_delay_s
        for command in commands:
            options = ["--json"] if self.json and not command.endswith("--help") else []
            with redirect_stdout(_Tty()) as out, redirect_stderr(_Tty()) as err:
                exit_code = app.run([*shlex.split(command), *options])
            assert exit_code == code, (command, out.getvalue(), err.getvalue())
            lines = [
                line.rstrip()
                for text in (out.getvalue(), err.getvalue() if code else "")
                for line in _COLOUR.sub("", text).splitlines()
            ]
            self.screens.append((command, "\n".join(lines)))
