"""The ServerApp that Flower runs in the benchmark: Flower's own FedAvg, with a checkpoint after each round.

The workload (the job's settings) comes from the environment. Its `close_round` writes the checkpoint and counts the
round, which is how the benchmark sees progress.
"""

from collections.abc import Iterable

from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from bench.peers.apps.workload import Workload

app = ServerApp()


class SavingFedAvg(FedAvg):
    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord, MetricRecord]:
        replies = list(replies)
        if errors := [reply.error.reason for reply in replies if reply.has_error()]:
            raise RuntimeError(f"round {server_round} lacks an update: {errors[0]}")
        arrays, metrics = super().aggregate_train(server_round, replies)
        Workload.from_environment().close_round({name: array.numpy() for name, array in arrays.items()})
        return arrays, metrics


@app.main()
def main(grid: Grid, context: Context) -> None:
    workload = Workload.from_environment()
    strategy = SavingFedAvg(fraction_evaluate=0.0, min_train_nodes=workload.nodes, min_available_nodes=workload.nodes)
    strategy.start(grid, ArrayRecord({name: Array(value) for name, value in workload.model().items()}), workload.rounds)
