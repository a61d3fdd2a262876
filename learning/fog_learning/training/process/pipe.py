"""The messages between a worker and the child process that runs a user's training or aggregation code.

A message is an 8-byte length, a JSON header, and then the bytes of named groups of arrays, such as "weights". It uses
neither pickle nor a serialisation library, because the two ends may be different interpreters with different versions
of numpy.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping
from typing import Any

import numpy as np

from fog_learning.training.learner import Arrays

PipeMessage = tuple[dict[str, Any], dict[str, Arrays]]
"""The JSON values, and the groups of arrays. Each group is a dict of numpy arrays by name."""


def send(sock: socket.socket, values: Mapping[str, Any], groups: Mapping[str, Arrays]) -> None:
    array_specs = {
        group: [(name, array.dtype.str, array.shape) for name, array in arrays.items()]
        for group, arrays in groups.items()
    }
    header = json.dumps([values, array_specs], default=str).encode()
    sock.sendall(len(header).to_bytes(8, "little") + header)
    for arrays in groups.values():
        for array in arrays.values():
            sock.sendall(array.ravel().view(np.uint8).data)


def receive(sock: socket.socket) -> PipeMessage:
    """Wait for a message, and return it with writable arrays. Raises EOFError if the socket was closed."""
    size = int.from_bytes(_receive_into(sock, np.empty(8, np.uint8)).tobytes(), "little")
    values, array_specs = json.loads(_receive_into(sock, np.empty(size, np.uint8)).tobytes())
    return values, {
        group: {name: _receive_into(sock, np.empty(shape, dtype)) for name, dtype, shape in group_specs}
        for group, group_specs in array_specs.items()
    }


def _receive_into(sock: socket.socket, array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    remaining = array.reshape(-1).view(np.uint8).data
    while len(remaining):
        if not (count := sock.recv_into(remaining)):
            raise EOFError
        remaining = remaining[count:]
    return array
