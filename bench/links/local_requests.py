"""A client that keeps a serving node busy while its traffic is measured: `python -m bench.links.local_requests MODEL`.

It runs on the node itself, sends one random 8x8 image a second over HTTP, and prints the status of each answer.
"""

from __future__ import annotations

import http.client
import json
import random
import sys
import time


def request(model: str) -> str:
    tensor = {
        "name": "input",
        "datatype": "FP32",
        "shape": [1, 1, 8, 8],
        "data": [random.randint(0, 16) for _ in range(64)],
    }
    connection = http.client.HTTPConnection("127.0.0.1", 8000, timeout=5)
    try:
        connection.request("POST", f"/v2/models/{model}/infer", json.dumps({"inputs": [tensor]}))
        return f"status {connection.getresponse().status}"
    except (OSError, http.client.HTTPException) as error:
        return repr(error)
    finally:
        connection.close()


if __name__ == "__main__":
    while True:
        sys.stdout.write(f"{request(sys.argv[1])}\n")
        time.sleep(1 - time.monotonic() % 1)
