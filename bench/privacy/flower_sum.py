"""One secure sum by Flower's own functions, in its environment: `python flower_sum.py VALUES NODES GONE` prints CPU ms as JSON.

The nodes run the four stages of `secaggplus_mod`. The server's calls are those of `SecAggPlusWorkflow`, with its default ranges.
"""

from __future__ import annotations

import json
import sys
import time
from importlib import import_module
from statistics import median
from typing import Any

import numpy as np
from flwr.common import bytes_to_ndarray, ndarrays_to_parameters
from flwr.common.secure_aggregation.secaggplus_constants import Key

CLIP, STEPS, MODULUS = 8.0, 1 << 22, 1 << 32


def measure(values: int, nodes: int, gone: int) -> dict[str, float]:
    client: Any = import_module("flwr.client.mod.secure_aggregation.secaggplus_mod")
    server: Any = import_module("flwr.server.workflow.secure_aggregation.secaggplus_workflow")
    states, cpu_s = [client.SecAggPlusState(nid=node) for node in range(nodes)], [0.0] * nodes
    live, lost, update = list(range(gone, nodes)), list(range(gone)), np.random.default_rng(0).normal(0, 0.1, values).astype(np.float32)

    def stage(function: Any, node: int, *arguments: Any) -> Any:
        began = time.process_time()
        answer = function(states[node], *arguments)
        cpu_s[node] += time.process_time() - began
        return answer

    sizes = {Key.SAMPLE_NUMBER: nodes, Key.SHARE_NUMBER: nodes, Key.THRESHOLD: 2 * nodes // 3 + 1, Key.MAX_WEIGHT: 1000.0}
    setup = sizes | {Key.CLIPPING_RANGE: CLIP, Key.TARGET_RANGE: STEPS, Key.MOD_RANGE: MODULUS}
    keys = {str(node): tuple(stage(client._setup, node, setup).values()) for node in range(nodes)}
    sealed = [dict(zip(*stage(client._share_keys, node, keys).values(), strict=True)) for node in range(nodes)]
    masked = []
    for node in live:
        others = [other for other in range(nodes) if other != node]
        shares = {Key.SOURCE_LIST: others, Key.CIPHERTEXT_LIST: [sealed[other][node] for other in others]}
        masked.append(stage(client._collect_masked_vectors, node, shares, 1000, ndarrays_to_parameters([update]))[Key.MASKED_PARAMETERS])
    named = {Key.ACTIVE_NODE_ID_LIST: live, Key.DEAD_NODE_ID_LIST: lost}
    revealed = [dict(zip(*stage(client._unmask, node, named).values(), strict=True)) for node in live]

    began = time.process_time()
    total = [*map(bytes_to_ndarray, masked[0])]
    for each in masked[1:]:
        total = server.parameters_addition(total, [*map(bytes_to_ndarray, each)])
    shapes = server.get_parameters_shape(total)
    for node in range(nodes):
        secret = server.combine_shares([each[node] for each in revealed])
        pairs = (server.generate_shared_key(server.bytes_to_private_key(secret), server.bytes_to_public_key(keys[str(other)][0])) for other in live)
        for seed in [secret] if node in live else pairs:
            total = server.parameters_subtraction(total, server.pseudo_rand_gen(seed, MODULUS, shapes))
    (summed,) = server.dequantize(server.factor_extract(server.parameters_mod(total, MODULUS))[1], CLIP, STEPS)
    mean = (summed - (len(live) - 1) * CLIP) / len(live)
    head_s = time.process_time() - began
    assert np.abs(mean - update).max() < 1e-4
    began = time.process_time()
    server.parameters_addition(total, server.pseudo_rand_gen(bytes(32), MODULUS, shapes))
    return {"node": 1e3 * median(cpu_s[gone:]), "head": 1e3 * head_s, "mask": 1e3 * (time.process_time() - began)}


if __name__ == "__main__":
    sys.stdout.write(json.dumps(measure(*map(int, sys.argv[1:]))))
