"""The server. foglearn takes the initial weights, the train config and the strategy from it."""

from flwr.app import ArrayRecord, ConfigRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from blobs_app import task

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context):
    return FedAvg().start(
        grid=grid,
        initial_arrays=ArrayRecord(task.first_weights()),
        train_config=ConfigRecord({"lr": context.run_config["learning-rate"]}),
        num_rounds=context.run_config["num-server-rounds"],
    )
