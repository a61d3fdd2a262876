"""The filters of a unit without a manager: `python filters.py UNIT [DROP-IN…] -- COMMAND…` runs a command under the unit's system calls,
address families and devices. Needs libseccomp, systemd-analyze, and a mount namespace (`command_prefix` makes one)."""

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
ALLOW: Final = 0x7FFF0000
ERRNO: Final = 0x00050000
EQUAL: Final = 4
MS_BIND: Final = 4096
MS_MOVE: Final = 8192
MAX_ADDRESS_FAMILIES: Final = 64
"""More than Linux has."""


class Comparison(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("first", ctypes.c_uint64),
        ("second", ctypes.c_uint64),
    )


def command_prefix(*units: Path) -> list[str]:
    """The words before a command. A device that the unit allows and this machine lacks becomes /dev/null."""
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
    return [
        line.partition("=")[2]
        for unit in units
        for line in Path(unit).read_text().splitlines()
        if line.startswith(f"{key}=")
    ]


def system_calls(units: Sequence[str]) -> set[str]:
    groups: dict[str, list[str]] = {}
    for block in subprocess.run(
        ["systemd-analyze", "syscall-filter"], capture_output=True, text=True, check=True
    ).stdout.split("\n\n"):
        if names := [line.strip() for line in block.splitlines() if line.strip() and not line.strip().startswith("#")]:
            groups[names[0]] = names[1:]

    def members(names: Sequence[str]) -> set[str]:
        return {member for name in names for member in (members(groups[name]) if name.startswith("@") else [name])}

    allowed: set[str] = set()
    for line in unit_values(units, "SystemCallFilter"):
        allowed = allowed - members(line[1:].split()) if line.startswith("~") else allowed | members(line.split())
    return allowed


def filter_calls(units: Sequence[str]) -> None:
    """Two filters, as systemd loads them; libseccomp also sets no_new_privs and bars other architectures."""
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
    calls = ctypes.c_void_p(
        seccomp.seccomp_init(ERRNO | getattr(errno, unit_values(units, "SystemCallErrorNumber")[-1]))
    )
    for name in system_calls(units):
        seccomp.seccomp_rule_add_array(calls, ALLOW, syscall_number(name.encode()), 0, None)
    assert seccomp.seccomp_load(families) == 0 and seccomp.seccomp_load(calls) == 0


def filter_devices(units: Sequence[str]) -> None:
    """Replace /dev by a folder with the allowed devices."""
    assert unit_values(units, "PrivateDevices")[-1] == "yes" or unit_values(units, "DevicePolicy")[-1] == "closed"
    libc = ctypes.CDLL(None, use_errno=True)

    def mount(source: str, target: str, flags: int, kind: bytes | None = None) -> None:
        if libc.mount(source.encode(), target.encode(), kind, ctypes.c_ulong(flags), None):
            raise OSError(ctypes.get_errno(), f"mount {target}")

    mount("none", "/mnt", 0, b"tmpfs")
    for name in (
        *DEFAULT_DEVICES,
        *(
            line.split()[0].removeprefix("/dev/")
            for line in unit_values(units, "DeviceAllow")
            if line.startswith("/dev/")
        ),
    ):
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
