"""Clients of both of Flower's APIs, whose update depends only on the weights, the slot and the round."""

from collections import OrderedDict

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import fixedclipping_mod
from updates import examples, first_weights, trained


def train(message, context):
    slot, (config,) = context.node_config["partition-id"], message.content.config_records.values()
    weights = trained(
        message.content[context.run_config.get("arrays", "arrays")].to_numpy_ndarrays(), slot, config["server-round"]
    )
    metrics = {"num-examples": examples(slot), "equal": 1, "mu": config.get("proximal-mu", -1.0)}
    if slot == context.run_config.get("empty"):
        metrics |= {"num-examples": 0, "mu": float("nan")}
    arrays = ArrayRecord(OrderedDict((str(index), Array(np.asarray(array))) for index, array in enumerate(weights)))
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord(metrics)}), reply_to=message)


class Client(NumPyClient):
    def __init__(self, slot):
        self.slot = slot

    def get_parameters(self, config):
        return first_weights()

    def fit(self, parameters, config):
        return (
            trained(parameters, self.slot, config["round"]),
            examples(self.slot),
            {"mu": config.get("proximal_mu", -1.0)},
        )


def client_fn(context):
    return Client(context.node_config["partition-id"]).to_client()


app, clipping_app = ClientApp(), ClientApp()
app.train()(train)
clipping_app.train(mods=[fixedclipping_mod])(train)
legacy_app = ClientApp(client_fn=client_fn)
masking_app = ClientApp(client_fn=client_fn, mods=[secaggplus_mod])
