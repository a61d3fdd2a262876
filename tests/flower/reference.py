"""Runs a project with Flower's own strategy and aggregation, in Flower's environment: reference.py FOLDER NODES ROUNDS
OUT.npz
"""

import sys
import tomllib
from importlib import import_module
from pathlib import Path

import numpy as np
from flwr.app import Context, RecordDict
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.strategy.aggregate import aggregate
from flwr.supercore.task_identity import TaskIdentity


class Grid:
    """Hands each message to the ClientApp, with the context of its node."""

    def __init__(self, app, contexts):
        self.app, self.contexts = app, contexts

    def get_node_ids(self):
        return list(self.contexts)

    def push_messages(self, messages):
        for number, message in enumerate(messages):
            message.metadata.__dict__["_message_id"] = str(number)
        self.replies = self.send_and_receive(messages)
        return [reply.metadata.reply_to_message_id for reply in self.replies]

    def pull_messages(self, ids):
        return self.replies

    def send_and_receive(self, messages, timeout=None):
        return [self.app(message, self.contexts[message.metadata.dst_node_id]) for message in messages]


def message_api(folder, contexts, rounds):
    config = tomllib.loads((folder / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"] | {
        "num-server-rounds": rounds
    }
    for context in contexts.values():
        context.run_config = config
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    result = import_module("blobs_app.server_app").main(
        Grid(import_module("blobs_app.client_app").app, contexts), Context(1, 1, {}, RecordDict(), config)
    )
    return result.arrays.to_numpy_ndarrays(), result.evaluate_metrics_clientapp[rounds]["eval_acc"]


def numpy_client(contexts, rounds):
    client = import_module("client")
    weights = client.Client(contexts[2]).get_parameters({})
    for number in range(1, rounds + 1):
        sent = ndarrays_to_parameters(weights)
        results = [
            client.Client(context).fit(parameters_to_ndarrays(sent), client.fit_config(number))
            for context in contexts.values()
        ]
        weights = aggregate([result[:2] for result in results])
    return weights, 0.0


if __name__ == "__main__":
    folder, nodes, rounds = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    sys.path.insert(0, str(folder))
    contexts = {
        slot + 2: Context(1, slot + 2, {"partition-id": slot, "num-partitions": nodes}, RecordDict(), {})
        for slot in range(nodes)
    }
    weights, metric = (
        numpy_client(contexts, rounds) if (folder / "client.py").exists() else message_api(folder, contexts, rounds)
    )
    np.savez(sys.argv[4], metric=metric, **{str(index): array for index, array in enumerate(weights)})
