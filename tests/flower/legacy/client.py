"""A project on Flower's older API, with more than ten arrays, so that their order is not that of their names."""

import numpy as np
from flwr.app import ConfigRecord
from flwr.client import ClientApp, NumPyClient
from flwr.client.mod import LocalDpMod
from flwr.server import ServerApp, ServerAppComponents
from flwr.server.strategy import FedAvg


class Client(NumPyClient):
    def __init__(self, context=None):
        self.slot = context.node_config["partition-id"] if context else 0
        self.state = context.state if context else {}

    def get_parameters(self, config):
        return [np.zeros(index + 1, np.float32) for index in range(12)]

    def fit(self, parameters, config):
        calls = self.state["calls"]["n"] + 1 if "calls" in self.state else 1
        self.state["calls"] = ConfigRecord({"n": calls})
        moved = [
            each + config["step"] * (np.sin(index + self.slot + calls) - each) for index, each in enumerate(parameters)
        ]
        return moved, 10 * (self.slot + 1) + calls, {"note": "text stays out", "train-error": 0.5}

    def evaluate(self, parameters, config):
        return 0.25, 5, {"examples": 5, "calls": self.state["calls"]["n"] if "calls" in self.state else 0}


def client_fn(context):
    return Client(context).to_client()


def fit_config(number):
    return {"step": 1 / (1 + number)}


app = ClientApp(client_fn=client_fn)
server = ServerApp(server_fn=lambda context: ServerAppComponents(strategy=FedAvg(on_fit_config_fn=fit_config)))
noisy_app = ClientApp(
    client_fn=client_fn, mods=[LocalDpMod(clipping_norm=1.0, sensitivity=1.0, epsilon=1.0, delta=1e-5)]
)
