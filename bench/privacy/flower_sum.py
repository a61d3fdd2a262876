"""Times one secure aggregation with Flower's own SecAgg+ functions, as the baseline for foglearn's.

    python flower_sum.py VALUES NODES DROPPED

It runs in Flower's virtual environment, in one process. The nodes run the four stages of `secaggplus_mod`, and DROPPED
of them leave before they send their updates. The server makes the same calls as `SecAggPlusWorkflow`, with its default
ranges. The output is JSON with the CPU milliseconds of a `node`, of the server (`head`), and of applying one `mask`.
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


def measure(values: int, nodes: int, dropped: int) -> dict[str, float]:
    client: Any = import_module("flwr.client.mod.secure_aggregation.secaggplus_mod")
    server: Any = import_module("flwr.server.workflow.secure_aggregation.secaggplus_workflow")
    states = [client.SecAggPlusState(nid=node) for node in range(nodes)]
    cpu_s = [0.0] * nodes
    live_nodes = list(range(dropped, nodes))
    dropped_nodes = list(range(dropped))
    update = np.random.default_rng(0).normal(0, 0.1, values).astype(np.float32)

    def run_stage(function: Any, node: int, *arguments: Any) -> Any:
        started_at = time.process_time()
        answer = function(states[node], *arguments)
        cpu_s[node] += time.process_time() - started_at
        return answer

    sizes = {
        Key.SAMPLE_NUMBER: nodes,
        Key.SHARE_NUMBER: nodes,
        Key.THRESHOLD: 2 * nodes // 3 + 1,
        Key.MAX_WEIGHT: 1000.0,
    }
    setup = sizes | {Key.CLIPPING_RANGE: CLIP, Key.TARGET_RANGE: STEPS, Key.MOD_RANGE: MODULUS}
    keys = {str(node): tuple(run_stage(client._setup, node, setup).values()) for node in range(nodes)}
    encrypted_shares = [
        dict(zip(*run_stage(client._share_keys, node, keys).values(), strict=True)) for node in range(nodes)
    ]
    masked = []
    for node in live_nodes:
        others = [other for other in range(nodes) if other != node]
        shares = {Key.SOURCE_LIST: others, Key.CIPHERTEXT_LIST: [encrypted_shares[other][node] for other in others]}
        answer = run_stage(client._collect_masked_vectors, node, shares, 1000, ndarrays_to_parameters([update]))
        masked.append(answer[Key.MASKED_PARAMETERS])
    node_lists = {Key.ACTIVE_NODE_ID_LIST: live_nodes, Key.DEAD_NODE_ID_LIST: dropped_nodes}
    revealed = [dict(zip(*run_stage(client._unmask, node, node_lists).values(), strict=True)) for node in live_nodes]

    started_at = time.process_time()
    total = [*map(bytes_to_ndarray, masked[0])]
    for masked_update in masked[1:]:
        total = server.parameters_addition(total, [*map(bytes_to_ndarray, masked_update)])
    shapes = server.get_parameters_shape(total)
    # Remove the mask of each live node, and the pairwise masks that the live nodes share with each dropped one.
    for node in range(nodes):
        secret = server.combine_shares([node_shares[node] for node_shares in revealed])
        pairwise_seeds = (
            server.generate_shared_key(
                server.bytes_to_private_key(secret), server.bytes_to_public_key(keys[str(other)][0])
            )
            for other in live_nodes
        )
        seeds = [secret] if node in live_nodes else pairwise_seeds
        for seed in seeds:
            total = server.parameters_subtraction(total, server.pseudo_rand_gen(seed, MODULUS, shapes))
    (summed,) = server.dequantize(server.factor_extract(server.parameters_mod(total, MODULUS))[1], CLIP, STEPS)
    mean = (summed - (len(live_nodes) - 1) * CLIP) / len(live_nodes)
    head_s = time.process_time() - started_at
    assert np.abs(mean - update).max() < 1e-4
    started_at = time.process_time()
    server.parameters_addition(total, server.pseudo_rand_gen(bytes(32), MODULUS, shapes))
    return {
        "node": 1e3 * median(cpu_s[dropped:]),
        "head": 1e3 * head_s,
        "mask": 1e3 * (time.process_time() - started_at),
    }


if __name__ == "__main__":
    sys.stdout.write(json.dumps(measure(*map(int, sys.argv[1:]))))
