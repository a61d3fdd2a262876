"""Creates and inspects the Linux namespaces in which a benchmarked federated learning system runs.

The server side has one network namespace, and all nodes share another. A single virtual link joins the two, so the
kernel's counters of that link give the system's traffic. The functions that inspect it must run on the server side.
"""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
import sys
from pathlib import Path
from typing import Final

import psutil

SERVER_ADDRESS: Final = "10.0.0.1"
NODES_ADDRESS: Final = "10.0.0.2"
ON_NODES: Final = ("nsenter", "--net=/run/netns/nodes")
"""The prefix of a command that runs in the nodes' network."""

_SETUP: Final = f"""
PATH=$PATH:/usr/sbin:/sbin
mount -t tmpfs none /run
ip netns add nodes
ip link add name downlink mtu 65535 type veth peer name uplink mtu 65535 netns nodes
ip address add {SERVER_ADDRESS}/24 dev downlink
ip -n nodes address add {NODES_ADDRESS}/24 dev uplink
for device in lo downlink; do ip link set dev $device up; done
for device in lo uplink; do ip -n nodes link set dev $device up; done
exec "$@"
"""


def isolated(*command: str) -> list[str]:
    """Return a command line that runs `command` as process 1 of new namespaces, on the server side.

    When that command or this process ends, the kernel kills everything that the command has started.
    """
    die_with_parent = [sys.executable, "-m", "fog_common.system.die_with_parent", str(os.getpid())]
    return [
        *die_with_parent,
        "unshare",
        "--map-root-user",
        "--net",
        "--pid",
        "--mount-proc",
        "--kill-child",
        "sh",
        "-ec",
        _SETUP,
        "sh",
        *command,
    ]


def unsupported_reason() -> str:
    """Return the reason why this machine cannot create the namespaces, or '' if it can."""
    probe = subprocess.run(isolated(*ON_NODES, "true"), capture_output=True, text=True, timeout=60, check=False)
    if probe.returncode == 0:
        return ""
    return probe.stderr.strip() or f"exit code {probe.returncode}"


def link_bytes() -> int:
    """Return the bytes between the nodes and the server side so far, in both directions and with all headers."""
    counters = psutil.net_io_counters(pernic=True)["downlink"]
    return counters.bytes_sent + counters.bytes_recv


def is_listening(port: int) -> bool:
    """Return whether a process of the server side accepts connections on the port."""
    return any(
        connection.status == psutil.CONN_LISTEN and connection.laddr and connection.laddr.port == port
        for connection in psutil.net_connections("tcp")
    )


def ports_of_nodes() -> set[int]:
    """Return the server side's ports to which nodes are connected, or were within the last minute (TIME_WAIT)."""
    return {
        connection.laddr.port
        for connection in psutil.net_connections("tcp")
        if connection.laddr and connection.raddr and connection.raddr.ip == NODES_ADDRESS
    }


def handshake(address: tuple[str, int], ca: Path) -> str:
    """Return the TLS version and cipher of a listener. Raise OSError unless it has a certificate from that CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    with (
        socket.create_connection(address, timeout=30) as raw_socket,
        context.wrap_socket(raw_socket, server_hostname=address[0]) as connection,
    ):
        return f"{connection.version()} {(connection.cipher() or ('',))[0]}"
