"""Runs a command under the sandbox settings of a systemd unit, so that tests can check them without a running systemd.

    python filters.py UNIT [DROP-IN…] -- COMMAND…

The command gets only the system calls, address families and devices that the unit files allow. This needs libseccomp,
systemd-analyze, and a private mount namespace, which `command_prefix` provides.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

DEFAULT_DEVICES: Final = ("null", "zero", "full", "random", "urandom", "tty")
"""Devices that systemd leaves to every service."""
# SCMP_ACT_ALLOW, SCMP_ACT_ERRNO and SCMP_CMP_EQ of libseccomp, and two flags of mount(2).
ALLOW: Final = 0x7FFF0000
ERRNO: Final = 0x00050000
EQUAL: Final = 4
MS_BIND: Final = 4096
MS_MOVE: Final = 8192
MAX_ADDRESS_FAMILIES: Final = 64
"""More than Linux has."""


class Comparison(ctypes.Structure):
    """libseccomp's `struct scmp_arg_cmp`, a condition on one argument of a system call."""

    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("first", ctypes.c_uint64),
        ("second", ctypes.c_uint64),
    )


def command_prefix(*units: Path) -> list[str]:
    """Return the words to put before a command so that it runs in the sandbox of these unit files."""
    return [
        "unshare",
        "--mount",
        *([] if os.geteuid() == 0 else ["--map-root-user"]),
        sys.executable,
        "-IS",
        __file__,
        *map(str, units),
        "--",
    ]


def unit_values(units: Sequence[str], key: str) -> list[str]:
    """Return the value of each line `KEY=VALUE` with this key in the unit files, in order."""
    return [
        line.partition("=")[2]
        for unit in units
        for line in Path(unit).read_text().splitlines()
        if line.startswith(f"{key}=")
    ]


def system_calls(units: Sequence[str]) -> set[str]:
    """Return the system calls that the units allow, with groups such as `@system-service` expanded."""
    groups: dict[str, list[str]] = {}
    listing = subprocess.run(["systemd-analyze", "syscall-filter"], capture_output=True, text=True, check=True).stdout
    for block in listing.split("\n\n"):
        if names := [line.strip() for line in block.splitlines() if line.strip() and not line.strip().startswith("#")]:
            groups[names[0]] = names[1:]

    def members(names: Sequence[str]) -> set[str]:
        return {member for name in names for member in (members(groups[name]) if name.startswith("@") else [name])}

    allowed: set[str] = set()
    for line in unit_values(units, "SystemCallFilter"):
        if line.startswith("~"):
            allowed -= members(line[1:].split())
        else:
            allowed |= members(line.split())
    return allowed


def filter_calls(units: Sequence[str]) -> None:
    """Load one seccomp filter for address families and one for system calls, as systemd does.

    libseccomp also sets no_new_privs, and blocks the system calls of other architectures.
    """
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    syscall_number = seccomp.seccomp_syscall_resolve_name
    families = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
    allowed = {getattr(socket, name) for line in unit_values(units, "RestrictAddressFamilies") for name in line.split()}
    for family in set(range(MAX_ADDRESS_FAMILIES)) - allowed:
        seccomp.seccomp_rule_add_array(
            families,
            ERRNO | errno.EAFNOSUPPORT,
            syscall_number(b"socket"),
            1,
            ctypes.byref(Comparison(0, EQUAL, family)),
        )
    error_number = getattr(errno, unit_values(units, "SystemCallErrorNumber")[-1])
    calls = ctypes.c_void_p(seccomp.seccomp_init(ERRNO | error_number))
    for name in system_calls(units):
        seccomp.seccomp_rule_add_array(calls, ALLOW, syscall_number(name.encode()), 0, None)
    assert seccomp.seccomp_load(families) == 0 and seccomp.seccomp_load(calls) == 0


def filter_devices(units: Sequence[str]) -> None:
    """Replace /dev by a folder with the allowed devices. /dev/null stands in for each one that the units add."""
    assert unit_values(units, "PrivateDevices")[-1] == "yes" or unit_values(units, "DevicePolicy")[-1] == "closed"
    libc = ctypes.CDLL(None, use_errno=True)

    def mount(source: str, target: str, flags: int, kind: bytes | None = None) -> None:
        if libc.mount(source.encode(), target.encode(), kind, ctypes.c_ulong(flags), None):
            raise OSError(ctypes.get_errno(), f"mount {target}")

    mount("none", "/mnt", 0, b"tmpfs")
    added_devices = [
        line.split()[0].removeprefix("/dev/") for line in unit_values(units, "DeviceAllow") if line.startswith("/dev/")
    ]
    for name in (*DEFAULT_DEVICES, *added_devices):
        Path("/mnt", name).touch()
        mount(f"/dev/{name}" if name in DEFAULT_DEVICES else "/dev/null", f"/mnt/{name}", MS_BIND)
    os.mkdir("/mnt/shm")
    os.symlink("/proc/self/fd", "/mnt/fd")
    mount("/mnt", "/dev", MS_MOVE)


if __name__ == "__main__":
    separator = sys.argv.index("--")
    filter_devices(sys.argv[1:separator])
    filter_calls(sys.argv[1:separator])
    os.execvp(sys.argv[separator + 1], sys.argv[separator + 1 :])
