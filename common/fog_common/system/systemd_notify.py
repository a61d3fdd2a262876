"""Reports the service's state to systemd (sd_notify) by datagrams to $NOTIFY_SOCKET, if that is set."""

from __future__ import annotations

import os
import socket


def notify(*states: str) -> bool:
    """Send states such as "READY=1", "STATUS=…", "WATCHDOG=1" or "STOPPING=1".

    Return whether they were sent. This never raises OSError.
    """
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return False
    if address.startswith("@"):  # an abstract socket
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            sock.sendto("\n".join(states).encode(), address)
    except OSError:  # a full or missing socket must not end the service
        return False
    return True


def watchdog_interval_s() -> float | None:
    """Return the seconds between WATCHDOG=1 messages, a third of systemd's limit, or None without a watchdog."""
    limit_us = os.environ.get("WATCHDOG_USEC", "")
    pid = os.environ.get("WATCHDOG_PID", "")
    if not limit_us.isdigit() or int(limit_us) == 0:
        return None
    if pid and pid != str(os.getpid()):  # the watchdog is meant for another process
        return None
    return int(limit_us) / 3e6  # a third, and from microseconds to seconds


class WatchdogNotifier:
    """Sends WATCHDOG=1 as often as systemd requires. It does nothing if the service has no watchdog."""

    def __init__(self) -> None:
        self._interval_s = watchdog_interval_s()
        self._due_at = 0.0

    @property
    def next_at(self) -> float | None:
        """The time, on the clock that is passed to `notify_if_due`, of the next message. None without a watchdog."""
        return None if self._interval_s is None else self._due_at

    def notify_if_due(self, now: float) -> None:
        """Send the message if it is due. It is safe to call this at any time."""
        if self._interval_s is not None and now >= self._due_at:
            self._due_at = now + self._interval_s
            notify("WATCHDOG=1")
