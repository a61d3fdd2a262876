"""A ServerApp that runs the statement in its run config, so that one project serves all tests."""

from pathlib import Path

import flwr.server as legacy
import flwr.server.strategy as old
import flwr.serverapp.strategy as new
from flwr.app import ArrayRecord
from flwr.common import ndarrays_to_parameters
from flwr.server import workflow
from flwr.server.strategy.aggregate import aggregate_krum
from flwr.serverapp import ServerApp
from updates import first_weights

app = ServerApp()


class Saving(new.FedAdam):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


class Renamed(new.FedYogi):
    def summary(self):
        pass


class Tracking(new.FedAvg):
    def start(self, grid, model, marker):
        Path(marker).touch()
        return super().start(grid, model)


class Wrapper(new.FedAvg):
    def __init__(self, inner):
        super().__init__()
        self.parts = {"inner": [inner]}

    def aggregate_train(self, server_round, replies):
        return self.parts["inner"][0].aggregate_train(server_round, replies)


def names(**more):
    """What a test's expression may use."""
    settings = {
        "initial_parameters": ndarrays_to_parameters(first_weights()),
        "on_fit_config_fn": lambda number: {"round": number},
    }
    ours = {
        "Saving": Saving,
        "Renamed": Renamed,
        "Tracking": Tracking,
        "Wrapper": Wrapper,
        "arrays": ArrayRecord(first_weights()),
    }
    return {
        "old": old,
        "new": new,
        "legacy": legacy,
        "workflow": workflow,
        "aggregate_krum": aggregate_krum,
        "settings": settings,
        **ours,
        **more,
    }


@app.main()
def main(grid, context):
    exec(context.run_config["main"], names(grid=grid, context=context))
