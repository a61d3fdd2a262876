"""Runs Flower's own strategies, in Flower's environment: strategy_reference.py NODES ROUNDS OUT.json EXPRESSION…

Writes, for each expression, the final weights and what foglearn takes the strategy for.
"""

import json
import sys
from contextlib import suppress
from pathlib import Path

import reference
from flwr.app import Context, RecordDict
from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays

HERE = Path(__file__).parent
sys.path += [str(HERE / "any_server"), str(HERE.parents[1] / "common"), str(HERE.parents[1] / "learning")]

import any_client  # noqa: E402
import any_server  # noqa: E402
from updates import examples, first_weights, trained  # noqa: E402

from fog_learning.training.flower.strategy import describe_strategy  # noqa: E402


class Grid(reference.Grid):
    """Delivers only the messages for training."""

    def __init__(self, nodes):
        contexts = {slot + 2: Context(1, slot + 2, {"partition-id": slot}, RecordDict(), {}) for slot in range(nodes)}
        super().__init__(any_client.app, contexts)

    def send_and_receive(self, messages, timeout=None):
        return super().send_and_receive([message for message in messages if message.metadata.message_type == "train"])


def run(strategy, nodes, rounds):
    if hasattr(strategy, "start"):
        return strategy.start(Grid(nodes), any_server.names()["arrays"], rounds).arrays.to_numpy_ndarrays()
    weights = first_weights()
    for number in range(1, rounds + 1):
        replies = [(ndarrays_to_parameters(trained(weights, slot, number)), examples(slot)) for slot in range(nodes)]
        results = [(None, FitRes(Status(Code.OK, ""), *reply, {})) for reply in replies]
        weights = parameters_to_ndarrays(strategy.aggregate_fit(number, results, [])[0])
    return weights


if __name__ == "__main__":
    with suppress(ImportError):  # older releases need no identity
        from flwr.supercore.task_identity import TaskIdentity

        TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    nodes, rounds, found = int(sys.argv[1]), int(sys.argv[2]), {}
    for expression in sys.argv[4:]:
        strategy = eval(expression, any_server.names())
        found[expression] = describe_strategy(strategy, nodes) | {
            "weights": [each.tolist() for each in run(strategy, nodes, rounds)]
        }
    Path(sys.argv[3]).write_text(json.dumps(found))
