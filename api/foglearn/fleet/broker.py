"""Runs an MQTT broker as a child process, for the demo and for tests.

The broker is mosquitto or the "embedded" one (amqtt, in pure Python), and never outlives its parent.

    with Broker.start(log=folder / "broker.log") as broker:
        BrokerConfig(host=broker.host, port=broker.port)

A broker is ready when the child itself listens on the port and has answered a CONNECT with a CONNACK.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import Future
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Final, Literal

import psutil

from fog_common.errors import Unreachable
from fog_common.system.child_start import start_child
from fog_common.system.logs import last_lines
from fog_common.system.ports import HOST, free_port
from fog_common.system.threads import start_thread
from foglearn.fleet import apparmor
from foglearn.fleet.mosquitto import QUOTAS

BrokerKind = Literal["mosquitto", "embedded"]
READY_TIMEOUT_S: Final = 120.0
"""Seconds to wait for a broker to become ready. A busy single-board computer takes long to import the embedded one."""
PORT_TRIES: Final = 5
# MQTT 3.1.1, clean session, keepalive 10 s, client id "ready"; the CONNACK begins with 0x20
_CONNECT: Final = bytes.fromhex("10 11 0004 4d515454 04 02 000a 0005") + b"ready"


def find_mosquitto() -> str | None:
    """Return the path of the mosquitto program, or None. Debian installs it outside an ordinary user's PATH."""
    return shutil.which("mosquitto") or shutil.which("mosquitto", path="/usr/sbin:/usr/local/sbin:/opt/homebrew/sbin")


def find_broker() -> BrokerKind:
    """Return the best kind of broker that is installed. Raise Unreachable, saying what to install, if there is none."""
    if find_mosquitto():
        return "mosquitto"
    if find_spec("amqtt"):
        return "embedded"
    raise Unreachable(
        "no broker can be started here: install mosquitto, "
        "or the extra `sensor-demo` (pip install 'foglearn[sensor-demo]')"
    )


@dataclass(slots=True)
class Broker:
    """A running broker process. It is safe to call `stop` more than once."""

    host: str
    port: int
    kind: BrokerKind | str
    name: str
    """The program and its address, for use in messages."""
    log: Path | None
    _process: subprocess.Popen[bytes]
    _folder: tempfile.TemporaryDirectory[str] | None = None
    fallback_notice: str = ""
    """Tells the user why the embedded broker runs although mosquitto is installed. It is empty otherwise."""

    @classmethod
    def start(
        cls,
        kind: BrokerKind | None = None,
        port: int = 0,
        config: str = "",
        log: Path | None = None,
        listener: bool = True,
        tls: bool = False,
    ) -> Broker:
        """Start a broker and wait until it is ready.

        Args:
            kind: The broker to start. None uses `find_broker`, and falls back to the embedded broker if mosquitto does
                not start and no `config` is given.
            port: The port to listen on, or 0 for a free one.
            config: Extra lines for mosquitto's configuration. An `allow_anonymous` line replaces the default,
                `allow_anonymous true`.
            log: A file to append the broker's output to. None discards it.
            listener: False if `config` defines its own listener on `port`.
            tls: Whether that listener uses TLS, in which case the broker counts as ready as soon as it listens.

        Raises:
            Unreachable: The broker does not answer. The message includes the end of its log.
        """
        if kind is None:
            kind = find_broker()
            if kind == "mosquitto" and not config:
                return cls._start_with_fallback(port, log)
        folder = tempfile.TemporaryDirectory(prefix="fog-broker-")
        for attempt in range(PORT_TRIES):
            chosen_port = port or free_port()
            command = _broker_command(kind, chosen_port, config, Path(folder.name), listener)
            try:
                return replace(start_process(command, chosen_port, log, kind, tls), _folder=folder)
            except Unreachable as error:
                may_be_taken = not port and f"port {chosen_port} ended" in str(error)  # by another process, meanwhile
                if not may_be_taken or attempt == PORT_TRIES - 1:
                    folder.cleanup()
                    raise
        raise AssertionError("unreachable")

    @classmethod
    def _start_with_fallback(cls, port: int, log: Path | None) -> Broker:
        try:
            return cls.start("mosquitto", port, log=log)
        except Unreachable as error:
            if not find_spec("amqtt"):
                raise Unreachable(
                    f"{error}; the extra `sensor-demo` has a broker that needs no mosquitto "
                    "(pip install 'foglearn[sensor-demo]')"
                ) from None
            broker = cls.start("embedded", port, log=log)
            broker.fallback_notice = f"using the embedded broker, because {error}"
            return broker

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    @property
    def log_tail(self) -> str:
        """The end of the log as a suffix for an error message, or an empty string if there is no log."""
        return _format_log_tail(self.log)

    def stop(self) -> None:
        """Shut the broker down cleanly, and kill it if that takes more than two seconds."""
        _stop_process(self._process)
        if self._folder is not None:
            self._folder.cleanup()
            self._folder = None

    def kill(self) -> None:
        """Kill the broker without warning, as a power cut would."""
        if self.running:
            self._process.kill()
            self._process.wait()

    def __enter__(self) -> Broker:
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()


def start_process(
    command: list[str], port: int, log: Path | None = None, name: str = "broker", tls: bool = False
) -> Broker:
    """Start any MQTT broker as a child process, and wait until it is ready.

    `tls` and the errors are the same as in `Broker.start`.
    """
    process = _spawn(command, log)
    if reason := _wait_ready(process, port, tls):
        _stop_process(process)
        raise Unreachable(f"{name} on port {port} {reason}{_format_log_tail(log)}{_apparmor_hint(name, reason)}")
    return Broker(HOST, port, name, f"{name} on {HOST}:{port}", log, process)


def _broker_command(kind: BrokerKind, port: int, config: str, folder: Path, listener: bool) -> list[str]:
    if kind == "embedded":
        return [sys.executable, "-m", "foglearn.fleet.embedded_broker", str(port)]
    program = find_mosquitto()
    if program is None:
        raise Unreachable(
            "mosquitto is not installed (Debian: apt-get install mosquitto); kind='embedded' needs nothing"
        )
    lines = ["persistence false", "set_tcp_nodelay true", "log_dest stderr"]
    if "log_timestamp_format" not in config:  # mosquitto refuses a second one
        lines.append("log_timestamp_format %Y-%m-%dT%H:%M:%S")
    if listener:
        lines += [f"listener {port} {HOST}", QUOTAS]  # QUOTAS has the lines that set limits, such as queue sizes
    if os.getuid() == 0:
        lines.append("user root")  # otherwise mosquitto switches to the user `mosquitto`
    if "allow_anonymous" not in config:
        lines.append("allow_anonymous true")
    path = folder / "mosquitto.conf"
    path.write_text("\n".join([*lines, config, ""]), encoding="utf-8")
    return [program, "-c", str(path)]


def _spawn(command: list[str], log: Path | None) -> subprocess.Popen[bytes]:
    """Start a child that the kernel kills when this process dies for any reason.

    The parent-death signal fires when the forking thread exits, not the process. So the child is started from a
    dedicated thread, which lives as long as the child does.
    """
    started = Future[subprocess.Popen[bytes]]()

    def start_and_wait() -> None:
        try:
            with open(log or os.devnull, "ab") as output:
                process = start_child(command, output=output, start_new_session=False)
        except OSError as error:
            started.set_exception(Unreachable(f"cannot start {command[0]}: {error}"))
            return
        started.set_result(process)
        process.wait()

    start_thread(f"holds {Path(command[0]).name}", start_and_wait)
    return started.result()


def _wait_ready(process: subprocess.Popen[bytes], port: int, tls: bool = False) -> str | None:
    """Wait until the broker is ready. Return the reason if it never is, and None otherwise.

    Callers recognise that the process has exited by the word "ended" in the reason.
    """
    deadline = time.monotonic() + READY_TIMEOUT_S
    while time.monotonic() < deadline:
        if process.poll() is not None:
            return f"ended with code {process.returncode} before it was ready"
        if _is_listening(process.pid, port) and (tls or _answers_connect(port)):
            return None
        time.sleep(0.002)  # another process cannot be waited for, only polled
    return f"did not answer within {READY_TIMEOUT_S:.0f} s"


def _is_listening(pid: int, port: int) -> bool:
    """Whether the child itself, and not another process, listens on the port."""
    try:
        connections = psutil.Process(pid).net_connections(kind="tcp")
    except psutil.Error:
        return False
    return any(connection.status == psutil.CONN_LISTEN and connection.laddr.port == port for connection in connections)


def _answers_connect(port: int) -> bool:
    try:
        with socket.create_connection((HOST, port), timeout=2.0) as sock:
            sock.sendall(_CONNECT)
            answer = sock.recv(4)
            sock.sendall(b"\xe0\x00")  # DISCONNECT
    except OSError:
        return False
    return answer[:1] == b"\x20"  # a refusal (5: not authorised) is an answer, too


def _stop_process(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is not None:
        return
    process.send_signal(signal.SIGCONT)  # a process that SIGSTOP has stopped cannot handle SIGTERM
    process.terminate()
    try:
        process.wait(2.0)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def _apparmor_hint(program: str, reason: str) -> str:
    """Return a hint for the error message if AppArmor is the likely reason why mosquitto exited early.

    The log may not show this, because AppArmor can deny mosquitto the log file too.
    """
    if program != "mosquitto" or "ended" not in reason:
        return ""
    if (profile := apparmor.find_profile()) is None:
        return ""
    rule = apparmor.temporary_rule(Path(tempfile.gettempdir()).resolve())
    if profile.has_rules([rule]):
        return ""
    # `remedy` ends the sentence with the file that takes the rule, and the command that reloads the profile.
    return f"; AppArmor confines mosquitto: to let it read temporary files, add `{rule}` {profile.remedy}"


def _format_log_tail(log: Path | None) -> str:
    # Drop duplicates, because each attempt to start may log the same lines.
    lines = " | ".join(dict.fromkeys(last_lines(log, 5).split(" | "))) if log is not None else ""
    return f"; its log ends with: {lines}" if lines else ""
