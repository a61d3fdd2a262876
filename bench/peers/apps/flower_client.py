"""The ClientApp that each Flower node runs in the benchmark.

The environment names the workload (the job's settings) and the slot, which numbers this node's part of the data.
"""

import os

from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from bench.peers.apps.training import Trainer
from bench.peers.apps.workload import SLOT_VARIABLE, Workload

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    trainer = Trainer(Workload.from_environment(), int(os.environ[SLOT_VARIABLE]))
    start = {name: array.numpy() for name, array in message.content["arrays"].items()}
    weights = trainer.train(start, message.content["config"]["server-round"])
    arrays = ArrayRecord({name: Array(value) for name, value in weights.items()})
    return Message(
        RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": trainer.rows})}), reply_to=message
    )
