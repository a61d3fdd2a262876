"""Lets a client written for the federated learning framework Flower train in a foglearn job (docs/how-to/flower.md).

It adapts the client to `Learner`, foglearn's interface for a user's training code, by acting as its Flower server. This
runs in the child process that a worker starts for that code.
"""

from __future__ import annotations

# This comes first, because it refuses a release of Flower that lacks the modules below.
# `legacy` is Flower's own module that converts the messages of its older API.
from fog_learning.training.flower.releases import legacy

# isort: split
import re
import time
from collections import OrderedDict
from collections.abc import Collection, Mapping
from typing import Any, Final

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, Metadata, RecordDict
from flwr.app import Context as FlowerContext
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import EvaluateIns, FitIns, GetParametersIns, ndarrays_to_parameters, parameters_to_ndarrays, serde
from flwr.proto.recorddict_pb2 import RecordDict as StoredRecords

from fog_common.disclosure import Problem, public
from fog_common.errors import ConfigError, OpError
from fog_learning.core.evaluation.class_counts import RESERVED, TRAIN_PREFIX
from fog_learning.training.flower.module import EXPORT_DECLARATIONS, FlowerModule
from fog_learning.training.flower.privacy import skip_private_mods
from fog_learning.training.flower.server import FlowerProject, named_arrays
from fog_learning.training.job_warnings import warn
from fog_learning.training.learner import Arrays, Context, Learner, Round

ALLOWED_ARGUMENTS: Final = ("run_config", "node_config", "initial", "module", "example_input", *EXPORT_DECLARATIONS)
RUNNING_STAT_SUFFIXES: Final = ("running_mean", "running_var")
MESSAGE_TTL_S: Final = 7 * 86_400.0
MAX_METRIC_NAME_CHARS: Final = 40
_RUN_ID: Final = 1
_SERVER_NODE_ID: Final = 1


class FlowerLearner(Learner):
    """A Learner that turns each call into a Flower message for the user's client.

    Args:
        client: A ClientApp, a `client_fn`, or a NumPyClient instance or class.
        arguments: The job's `learner.arguments`, which set up this adapter.
        config: The job's `learner.config`, which is added to the config of each message.
        folder: The folder with the Flower project's code.
    """

    def __init__(
        self, context: Context, client: Any, arguments: Mapping[str, Any], config: Mapping[str, Any], folder: str
    ) -> None:
        super().__init__(context)
        if unknown := sorted(set(arguments) - set(ALLOWED_ARGUMENTS)):
            raise ConfigError(
                public(
                    f"learner.arguments.{unknown[0]}: a Flower client takes {', '.join(ALLOWED_ARGUMENTS)}; "
                    "its own settings go under run_config"
                )
            )
        self._app = _as_client_app(client)
        self._config = config
        self._uses_legacy_api = getattr(self._app, "_call", None) is not None
        """Whether the app was built from a `client_fn`, and so takes the messages of Flower's older API."""
        self._project = FlowerProject(folder, arguments.get("run_config", {}), arguments.get("initial", ""))
        self._node_config = {
            "partition-id": context.slot,
            "num-partitions": context.slots,
            **arguments.get("node_config", {}),
        }
        self._private_mods = skip_private_mods(self._app, keep_clipping="clipping_norm" in config)
        """Descriptions of the privacy mods (Flower's client middleware) that were disabled."""
        self._module = FlowerModule(arguments, folder) if "module" in arguments else None
        if self._module is not None:
            # `module` names the torch model to serve. The export to ONNX checks whether a Learner overrides the method
            # `module`, so override it only on this instance. EXPORT_DECLARATIONS are the arguments that describe the
            # model's inputs and outputs, such as `classes`.
            vars(self).update(module=self._module.with_weights, example_input=self._module.example_input)
            vars(self).update({key: arguments[key] for key in EXPORT_DECLARATIONS if key in arguments})
        elif ineffective_keys := [key for key in ("example_input", *EXPORT_DECLARATIONS) if key in arguments]:
            raise ConfigError(
                public(
                    f"learner.arguments.{ineffective_keys[0]}: it describes the served model; "
                    'name that too, as in `module: "pkg.task:Net"`'
                )
            )
        self._state: Arrays = {}
        self._examples: int | None = None

    def server_side(self, client: str) -> dict[str, Any]:
        """Describe the strategy and privacy components of the app's ServerApp, as the fields of a `ServerAppInfo`.

        `client` is the name of the Python module that defines the ClientApp.
        """
        description = self._project.describe(client, self.context.slots)
        return description | {"private": [*description["private"], *self._private_mods]}

    def num_examples(self) -> int:
        """Return the example count. A Flower client reports it only by training, so this may train once."""
        if self._examples is None:
            self.train(self.initial_weights(), Round())
            self._state = {}
        return self._examples or 0

    def initial_weights(self) -> Arrays:
        if (arrays := self._project.initial_weights) is not None:
            return {name: array.copy() for name, array in arrays.items()}
        if self._uses_legacy_api:
            reply = self._send("get_parameters", legacy.getparametersins_to_recorddict(GetParametersIns({})), {})
            parameters = legacy.recorddict_to_getparametersres(reply, keep_input=True).parameters
            if client_arrays := parameters_to_ndarrays(parameters):
                return named_arrays(client_arrays)
        if self._module is not None:
            state = self._module.build().state_dict()
            return named_arrays(list(state.values()) if self._uses_legacy_api else state)
        raise ConfigError(
            "neither the client nor a ServerApp in pyproject.toml gives the initial weights; "
            'name a function or model class that does, as in `learner.arguments: {initial: "pkg.task:Net"}`'
        )

    def buffers(self) -> Collection[str]:
        return [name for name in self._project.initial_weights or () if name.endswith(RUNNING_STAT_SUFFIXES)]

    def restore(self, state: Arrays) -> None:
        self._state = state

    def train(self, weights: Arrays, round: Round) -> tuple[Arrays, dict[str, float]]:
        config = {**self._project.config("train", round.number), **self._config, **round.config}
        if round.batch_share < 1:
            config["batch-share"] = round.batch_share
        if self._uses_legacy_api:
            instructions = legacy.fitins_to_recorddict(
                FitIns(ndarrays_to_parameters(list(weights.values())), config), keep_input=False
            )
            result = _require_success(
                legacy.recorddict_to_fitres(self._send("train", instructions, round.state), keep_input=False)
            )
            arrays = parameters_to_ndarrays(result.parameters)
            examples = result.num_examples
            metrics = result.metrics
            trained = dict(zip(weights, arrays, strict=True)) if len(arrays) == len(weights) else named_arrays(arrays)
        else:
            reply = self._send(
                "train", self._build_content(weights, {**config, "server-round": round.number}), round.state
            )
            if len(reply.array_records) != 1:
                raise OpError(
                    public(f"the client's reply has {len(reply.array_records)} ArrayRecords; FedAvg takes exactly one")
                )
            trained = named_arrays(next(iter(reply.array_records.values())))
            examples, metrics = self._parse_metrics(reply)
        # `round.state` stays on this node and is checkpointed. `evaluate` reads the round's number from it.
        round.state["round"] = np.array(round.number)
        self._state = round.state
        self._examples = examples
        cast_weights = {
            name: array.astype(weights[name].dtype, copy=False) if name in weights else array
            for name, array in trained.items()
        }
        return cast_weights, _normalise_metric_names(metrics, "train_")

    def evaluate(self, weights: Arrays) -> tuple[int, dict[str, float]]:
        round_number = int(self._state.get("round", 0))
        state = dict(self._state)
        config = {**self._project.config("evaluate", round_number), **self._config}
        if self._uses_legacy_api:
            instructions = legacy.evaluateins_to_recorddict(
                EvaluateIns(ndarrays_to_parameters(list(weights.values())), config), keep_input=False
            )
            result = _require_success(legacy.recorddict_to_evaluateres(self._send("evaluate", instructions, state)))
            return result.num_examples, _normalise_metric_names({**result.metrics, "loss": result.loss}, "eval_")
        examples, metrics = self._parse_metrics(
            self._send("evaluate", self._build_content(weights, {**config, "server-round": round_number}), state)
        )
        return examples, _normalise_metric_names(metrics, "eval_")

    def _send(self, message_type: str, content: Any, state: Arrays) -> Any:
        """Send the client a message, and return its reply's content.

        Flower's `Context.state` is kept, serialised, in `state["flower"]`, which becomes part of the node's checkpoint.
        """
        node_id = _SERVER_NODE_ID + 1 + self.context.slot
        if "flower" in state:
            records = serde.recorddict_from_proto(StoredRecords.FromString(state["flower"].tobytes()))
        else:
            records = RecordDict()
        context = FlowerContext(_RUN_ID, node_id, dict(self._node_config), records, dict(self._project.run_config))
        # "call" is the message's id. It replies to no message and belongs to no group, hence the empty strings.
        metadata = Metadata(_RUN_ID, "call", _SERVER_NODE_ID, node_id, "", "", time.time(), MESSAGE_TTL_S, message_type)
        reply = self._app(Message(metadata=metadata, content=content), context)
        if not isinstance(reply, Message):
            raise OpError(public(f"the client returned a {type(reply).__name__}, not a Message"))
        if reply.has_error():
            raise OpError(
                Problem(f"the client replied with an error: {reply.error.reason}", "the client replied with an error")
            )
        state["flower"] = np.frombuffer(
            serde.recorddict_to_proto(context.state).SerializeToString(deterministic=True), np.uint8
        )
        return reply.content

    def _build_content(self, weights: Arrays, config: dict[str, Any]) -> Any:
        # Older releases of Flower take no plain dict.
        arrays = ArrayRecord(OrderedDict((name, Array(array)) for name, array in weights.items()))
        return RecordDict({self._project.arrays_key: arrays, self._project.config_key: ConfigRecord(config)})

    def _parse_metrics(self, reply: Any) -> tuple[int, dict[str, Any]]:
        """Return the reply's weight in the average, and its other metrics."""
        key = self._project.weight_key
        metrics = {name: value for record in reply.metric_records.values() for name, value in record.items()}
        weight = metrics.pop(key, None)
        if not isinstance(weight, int | float):
            raise OpError(public(f"the client's reply has no metric {key!r}, by which FedAvg weighs it"))
        if weight != round(weight):
            warn(f"the client's metric {key!r}, by which FedAvg weighs it, is rounded to a whole number; scale it up")
        return round(weight), metrics


def server_side(learner: FlowerLearner, arrays: Arrays, client: str) -> tuple[Arrays, dict[str, Any]]:
    """Call `FlowerLearner.server_side`, with the signature that the worker's `function` request expects."""
    return {}, learner.server_side(client)


def _as_client_app(client: Any) -> Any:
    if isinstance(client, ClientApp):
        return client
    if isinstance(client, NumPyClient):
        return ClientApp(client_fn=lambda context: client.to_client())
    if isinstance(client, type) and issubclass(client, NumPyClient):
        return ClientApp(client_fn=lambda context: client().to_client())
    if callable(client) and not isinstance(client, type):
        return ClientApp(client_fn=client)
    raise ConfigError(
        public(f"learner.flower names a {type(client).__name__}; expected a ClientApp, a client_fn or a NumPyClient")
    )


def _require_success(result: Any) -> Any:
    if result.status.code.name != "OK":
        raise OpError(Problem(f"the client replied: {result.status.message}", "the client replied with an error"))
    return result


def _normalise_metric_names(metrics: Mapping[str, Any], prefix: str) -> dict[str, float]:
    """Keep the scalar metrics, under names that a job's history accepts and without `prefix`.

    A name that foglearn reserves, or that does not begin with a letter, gets the prefix `client_`.
    """
    renamed = {}
    for original_name, value in metrics.items():
        name = re.sub(r"\W", "_", original_name, flags=re.ASCII).removeprefix(prefix)
        if name in RESERVED or name.startswith(TRAIN_PREFIX) or not name[:1].isalpha():
            name = f"client_{name}"
        if isinstance(value, int | float):
            renamed[name[:MAX_METRIC_NAME_CHARS]] = value
    return renamed
