"""The messages between a worker and the child process that runs a user's training or aggregation code.

A message is a frame with a JSON header, and then the bytes of named groups of arrays, such as "weights". It uses
neither pickle nor a serialisation library, because the two ends may be different interpreters with different versions
of numpy.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping
from typing import Any

import numpy as np

from fog_common.system.framing import receive_frame, receive_into, send_frame
from fog_learning.training.learner import Arrays

PipeMessage = tuple[dict[str, Any], dict[str, Arrays]]
"""The JSON values, and the groups of arrays. Each group is a dict of numpy arrays by name."""


def send(sock: socket.socket, values: Mapping[str, Any], groups: Mapping[str, Arrays]) -> None:
    array_specs = {
        group: [(name, array.dtype.str, array.shape) for name, array in arrays.items()]
        for group, arrays in groups.items()
    }
    send_frame(sock, json.dumps([values, array_specs], default=str).encode())
    for arrays in groups.values():
        for array in arrays.values():
            sock.sendall(array.ravel().view(np.uint8).data)


def receive(sock: socket.socket) -> PipeMessage:
    """Wait for a message, and return it with writable arrays. Raises EOFError if the socket was closed."""
    values, array_specs = json.loads(receive_frame(sock))
    return values, {
        group: {name: _receive_array(sock, np.empty(shape, dtype)) for name, dtype, shape in group_specs}
        for group, group_specs in array_specs.items()
    }


def _receive_array(sock: socket.socket, array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    receive_into(sock, array.reshape(-1).view(np.uint8).data)
    return array
