"""Recomputes the model of an asynchronous federated job in one process, from the order of updates in its history.

In such a job, each node trains at its own pace on its slot. The server buffers the changes that arrive and applies each
full buffer as one round, which gives a new model version. Only a star, where all nodes report to one server, can be
replayed. See docs/methods/async.md.

The backend runs the same ops as in the job.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Handle, Peer, Ref, RunOp
from fog_learning.core.backend import Backend
from fog_learning.core.op import BATCH_SHARE_PARAM
from fog_learning.core.registry import plan_of
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.sections import JobFile
from fog_learning.protocols.buffered.messages import LocalRoundUpdate, ModelVersion
from fog_learning.protocols.buffered.server import SlotUpdate, advance_op, strategy_op
from fog_learning.protocols.buffered.trainer import BufferTrainer
from fog_learning.protocols.star.trainer import FEDAVG_OPS
from fog_learning.strategies.commands import ServerStrategy


def replay(
    job: JobFile, backend: Backend, orders: Sequence[Sequence[Sequence[int]]], nodes: Mapping[int, str] | None = None
) -> Any:
    """Return the weights after the given rounds.

    They match the job's bit for bit if each training does, which needs the same torch, kind of processor and number of
    threads as on the node.

    Args:
        backend: A backend that has the data of all slots.
        orders: The `RoundRecord.order` of each round, starting with round 1. It lists the updates in order of arrival,
            as (slot, the number of that node's local training, the model version from which it trained).
        nodes: The node of each slot, which a job with `train.batch_shares` needs.

    Raises:
        ConfigError: The job is a tree or uses compression, or a node's local state (that of the user's own
            training code, or its personalised layers) includes a training that no round counted.
    """
    if job.compression is not None:
        raise ConfigError(
            "compression: the model of this job also follows from the nodes' residuals, which the history does not keep"
        )
    if job.train.batch_shares and nodes is None:
        raise ConfigError("train.batch_shares: the history does not name the node of each slot; pass `nodes`")
    method, settings = plan_of(job)
    if not isinstance(settings, StarSettings):
        raise ConfigError(
            "method: the history of a tree does not record what happened inside its clusters, "
            "so only a star can be replayed"
        )
    assert job.rounds is not None
    trainer = method.build(job, settings, Peer("trainer", "trainer", 0, "", "", ""))
    assert isinstance(trainer, BufferTrainer)
    ops = trainer.ops or FEDAVG_OPS
    # `settings.layers` are the personalised layers. Ditto, which trains a separate personalised model, does not count
    # as stateful, because its shared model does not depend on that one.
    stateful = bool(job.learner or settings.layers)
    # For each model version, the last round with an update trained from it. After that the model can be freed.
    last_use = {base_version: version for version, order in enumerate(orders) for _, _, base_version in order}
    models = {0: backend.run("init", "", {}, ops.numbers)[0]["weights"]}
    states: dict[int, tuple[int, Any]] = {}  # slot -> (its last local round, its state after it)
    strategy = ServerStrategy.for_job(job, settings)
    values: dict[Ref, Any] = {}  # the tensors behind the handles by which the server's ops name them

    def run_op(run: RunOp) -> dict[str, Ref]:
        outputs = backend.run(run.op, "", {name: values[ref] for name, ref in run.refs.items()}, run.numbers)[0]
        values.update({Handle(f"{run.op}-{name}"): value for name, value in outputs.items()})
        return {name: Handle(f"{run.op}-{name}") for name in outputs}

    def difference(after: Any, before: Any) -> Any:
        return backend.run("difference", "", {"trained": after, "base": before}, {})[0]["change"]

    for version, order in enumerate(orders):
        values[Handle("weights")] = models[version]
        arrivals = list[SlotUpdate]()
        for slot, local_round, base_version in order:
            params = {
                **ops.numbers,
                "slot": slot,
                "round": local_round,
                "steps": settings.initial_local_steps,
                "prox_mu": settings.prox_mu,
                BATCH_SHARE_PARAM: job.train.batch_share((nodes or {}).get(slot, "")),
            }
            last_local_round, state = states.get(slot, (0, None))
            state_input = {} if state is None else {"own": state}
            trained, metrics = backend.run(ops.train, "", {"weights": models[base_version], **state_input}, params)
            has_state = state is not None or "own" in trained
            # The message calls a local round a "turn".
            if stateful and local_round != last_local_round + 1 and has_state:
                raise ConfigError(
                    f"turn {last_local_round + 1} of slot {slot} was refused, "
                    "so the history does not record what it added to the node's state"
                )
            states[slot] = local_round, trained.get("own")
            change = Handle(f"change{len(arrivals)}")
            values[change] = difference(trained["weights"], models[base_version])
            update = LocalRoundUpdate(local_round, ModelVersion(base_version, ""), change, int(metrics["examples"]))
            arrivals.append(SlotUpdate(slot, update))
        # Aggregate the buffered changes into the next model. The job's server strategy, if any, then takes its step.
        output_refs = run_op(advance_op(job.averaging, job.rounds.server_lr, version, Handle("weights"), arrivals))
        if strategy:
            step_refs = run_op(strategy_op(strategy, version, Handle("weights"), output_refs, arrivals))
            new_weights = strategy.apply_step_outputs(step_refs)
        else:
            new_weights = output_refs["weights"]
        models = {number: model for number, model in models.items() if last_use.get(number, 0) > version}
        models[version + 1] = values[new_weights]
    return models[len(orders)]
