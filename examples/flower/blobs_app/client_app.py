"""The client. It keeps its momentum in Context.state."""

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from blobs_app import task

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    x, y = task.load_data(context.node_config["partition-id"])
    weights = message.content["arrays"].to_numpy_ndarrays()
    velocity = context.state["velocity"].to_numpy_ndarrays() if "velocity" in context.state else [0 * w for w in weights]
    weights, velocity, loss = task.train(weights, velocity, x, y, context.run_config["local-steps"], message.content["config"]["lr"])
    context.state["velocity"] = ArrayRecord(velocity)
    metrics = MetricRecord({"train_loss": loss, "num-examples": len(y)})
    return Message(RecordDict({"arrays": ArrayRecord(weights), "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    x, y = task.load_data(context.node_config["partition-id"], held_out=True)
    p, loss = task.forward(message.content["arrays"].to_numpy_ndarrays(), x, y)
    metrics = MetricRecord({"eval_loss": loss, "eval_acc": float((p.argmax(axis=1) == y).mean()), "num-examples": len(y)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
