"""Stand-in ops for testing vertical federated learning, and a single-process reference for a job's result with them.

An op is a computation that a node requests by name. The real ones are in fog_learning.methods.vertical.ops.training.
Each data source, identified by its slot number, has different features of the same examples and runs its own branch of
the model. The shared rest is split into segments. The first segment starts with the junction, which joins the branches
and has a column of weights for each source. `blocks` stands for a segment's other weights, `opt` for the optimiser
state, and `graph` for what a forward pass saves for the backward pass.

Every number here is a digest of all that it was computed from. A missing or extra step, or a step on the wrong
features, therefore changes every later number.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final

DigestInputs = Mapping[str, Sequence[int]]
Digests = dict[str, list[int]]
"""Either the outputs of an op, or the weights of a branch or segment with its optimiser state once it has one."""
DigestOpResult = tuple[Digests, dict[str, float]]

OPS: Final = {
    *("branch_init", "branch_forward", "align", "segment_init", "segment_forward", "segment_loss", "segment_step"),
    *("segment_update", "branch_held", "resize_junction", "split_mean", "joint_rate", "joint_whole"),
}
BATCH: Final = 32
ALL_IDS: Final = 7
"""Stands for the ids of all the job's examples. Only sources with an even slot have them all."""
_BITS: Final = 56


def digest(*values: int) -> int:
    """Return a number below 2^56 that depends on all values and on their order."""
    return int.from_bytes(blake2b(array("q", values).tobytes(), digest_size=_BITS // 8).digest(), "little")


def run(op: str, inputs: DigestInputs, params: Mapping[str, Any], slots: int) -> DigestOpResult:
    """Run one of OPS. `slots` is the number of slots in the whole job.

    The weights of the first segment are [blocks, column of slot 0, column of slot 1, …]. Those of any other segment are
    [blocks].
    """
    weights = inputs.get("weights", ())
    step = int(params.get("step", 0))
    match op:
        case "branch_init":
            slot = int(params["slot"])
            return {"weights": [digest(slot)], "rows": [slot]}, {}
        case "branch_held":  # compute the features of the held-out examples
            return {"features": [*weights]}, {}
        # "align" matches the sources' examples by id. `rows` are the ids with their labels. `held` and `held_ids` are
        # the same as `rows` and `ids` for the held-out examples.
        case "align" if params.get("holdout"):
            return {"rows": [ALL_IDS], "ids": [ALL_IDS], "held": [ALL_IDS], "held_ids": [ALL_IDS]}, {}
        case "align":
            has_all_ids = {f"same{slot}": float(slot % 2 == 0) for slot in _indices(inputs, "rows")}
            return {"rows": [ALL_IDS], "ids": [ALL_IDS]}, has_all_ids
        case "branch_forward":
            slot = int(params["slot"])
            local_ids = ALL_IDS if slot % 2 == 0 else slot
            ids = inputs["ids"][0] if "ids" in inputs else local_ids
            z = [digest(*weights, step, ids)]
            return {"features": z, "graph": z}, {}
        case "segment_init":
            segment = int(params["segment"])
            column_count = slots if segment == 0 else 0
            return {"weights": [digest(-1, segment, index) for index in range(1 + column_count)]}, {
                "state_bytes": 500.0
            }
        case "segment_forward":
            z = [_output(weights, inputs, step)]
            return {"features": z, "graph": [*z, *_indices(inputs, "features")]}, {"examples": float(BATCH)}
        case "segment_loss":
            output = _output(weights, inputs, step)
            outputs = _backward(inputs, [output, *_indices(inputs, "features")], output, params)
            return outputs, {"loss": output / 2**_BITS, "examples": float(BATCH)}
        case "segment_step":  # the backward pass and optimiser step of a segment or a branch
            return _backward(inputs, inputs["graph"], inputs["gradient"][0], params), {}
        case "segment_update":  # an optimiser step that was deferred
            return _optimiser_step(inputs, *inputs["grads"]), {}
        case "resize_junction":
            reset_columns = [1 + slot for slot in (*_indices(params, "add"), *_indices(params, "drop"))]
            return {
                name: [0 if index in reset_columns else number for index, number in enumerate(inputs[name])]
                for name in ("weights", "opt")
            }, {}
        case "split_mean":  # average the branches
            return {"local": [digest(*(inputs[f"local{slot}"][0] for slot in _indices(inputs, "local")))]}, {}
        case "joint_rate":  # evaluate the full model
            held_out_features = {f"branch{slot}": inputs[f"held{slot}"] for slot in _indices(inputs, "held")}
            return {}, {
                "accuracy": digest(*_full_model({**inputs, **held_out_features})) / 2**_BITS,
                "loss": 0.0,
                "examples": 100.0,
            }
        case _:  # "joint_whole" assembles the full model
            return {"weights": _full_model(inputs)}, {}


def _indices(by_name: Mapping[str, Any], prefix: str) -> list[int]:
    """Return the sorted numbers in names such as `features0` and `features3`."""
    return sorted(int(name.removeprefix(prefix)) for name in by_name if name.startswith(prefix))


def _output(weights: Sequence[int], inputs: DigestInputs, step: int) -> int:
    """Return a segment's output. A source contributes 0 if it is absent or if its column is 0."""
    blocks, *columns = weights
    if not columns:
        return digest(blocks, step, *inputs["features0"])
    parts = (
        digest(column, *inputs[f"features{slot}"]) if column and f"features{slot}" in inputs else 0
        for slot, column in enumerate(columns)
    )
    return digest(blocks, step, *parts)


def _backward(inputs: DigestInputs, graph: Sequence[int], gradient: int, params: Mapping[str, Any]) -> Digests:
    """Run a backward pass. `graph` holds the forward output and the indices of the inputs that were present."""
    output, *indices = graph
    step_outputs = {"grads": [gradient, *graph]} if params.get("defer") else _optimiser_step(inputs, gradient, *graph)
    return {**step_outputs, **{f"gradient{index}": [digest(output, gradient, index)] for index in indices}}


def _optimiser_step(inputs: DigestInputs, gradient: int, output: int, *indices: int) -> Digests:
    """Update the weights. A column of 0 stays 0 while its source is absent, because its gradient is 0."""
    weights = inputs["weights"]
    # `indices` are the slots that were present. Weight 0 is `blocks`, so weight i is the column of slot i - 1.
    frozen = [number == 0 and index - 1 not in indices for index, number in enumerate(weights)]
    opt = [
        0 if is_frozen else digest(number, output, gradient)
        for is_frozen, number in zip(frozen, inputs.get("opt", [0] * len(weights)), strict=True)
    ]
    changed = [0 if is_frozen else digest(*pair) for is_frozen, *pair in zip(frozen, weights, opt, strict=True)]
    return {"weights": changed, "opt": opt}


def _full_model(parts: DigestInputs) -> list[int]:
    """Concatenate the branches, in order of slot, and the segments.

    The columns of slots without a branch are left out, because no output depends on them.
    """
    slots = _indices(parts, "branch")
    blocks, *columns = parts["segment0"]
    others = [number for index in _indices(parts, "segment") if index for number in parts[f"segment{index}"]]
    return [*(parts[f"branch{slot}"][0] for slot in slots), blocks, *(columns[slot] for slot in slots), *others]


def train_reference(
    rounds: Sequence[Collection[int]], method: Mapping[str, Any], slots: int
) -> tuple[list[int], list[tuple[float, float]]]:
    """Train in a single process, to get the result that a distributed job must match.

    Args:
        rounds: The slots that take part in each round.
        method: The job's `method` section, which must not use `sources.forget_after` to drop absent sources. Its
            `stages` are the segments after the first.
        slots: The number of slots in the whole job.

    Returns:
        The full model, with the branches of all slots that ever took part, and the loss and accuracy of each round.
    """
    steps = int(method["round_steps"])
    share_every = int(method.get("share_branches_every", 0))
    branches: dict[int, Digests] = {}
    segments = [
        run("segment_init", {}, {"segment": number}, slots)[0] for number in range(1 + len(method.get("stages", ())))
    ]
    round_metrics = []
    segment_weights = dict[str, list[int]]()
    for round_index, present in enumerate(rounds):
        resize_params = {f"add{slot}": 1 for slot in present if slot not in branches}
        if round_index > 0 and resize_params:
            segments[0] |= run("resize_junction", segments[0], resize_params, slots)[0]
        branches |= {
            slot: {"weights": run("branch_init", {}, {"slot": slot}, slots)[0]["weights"]}
            for slot in present
            if slot not in branches
        }
        loss_sum = 0.0
        for step in range(1 + round_index * steps, 1 + (round_index + 1) * steps):
            loss_sum += _train(step, {slot: branches[slot] for slot in sorted(present)}, segments, slots)
            if share_every and step % share_every == 0:
                local_weights = {f"local{slot}": branches[slot]["weights"] for slot in present}
                mean = run("split_mean", local_weights, {}, slots)[0]["local"]
                for slot in present:
                    branches[slot]["weights"] = mean
        segment_weights = {f"segment{index}": segment["weights"] for index, segment in enumerate(segments)}
        present_branches = {f"branch{slot}": branches[slot]["weights"] for slot in present}
        _, evaluation = run("joint_rate", {**segment_weights, **present_branches}, {}, slots)
        round_metrics.append((loss_sum / steps, evaluation["accuracy"]))
    all_branches = {f"branch{slot}": branch["weights"] for slot, branch in branches.items()}
    return _full_model({**segment_weights, **all_branches}), round_metrics


def _train(step: int, branches: Mapping[int, Digests], segments: Sequence[Digests], slots: int) -> float:
    """Run one training step of all branches and segments in place, and return its loss."""
    forward = {
        slot: run(
            "branch_forward", {"weights": branch["weights"], "ids": [ALL_IDS]}, {"slot": slot, "step": step}, slots
        )[0]
        for slot, branch in branches.items()
    }
    features = {f"features{slot}": outputs["features"] for slot, outputs in forward.items()}
    graphs = []
    for segment in segments[:-1]:
        outputs = run("segment_forward", {**features, "weights": segment["weights"]}, {"step": step}, slots)[0]
        features = {"features0": outputs["features"]}
        graphs.append(outputs["graph"])
    gradients, metrics = run("segment_loss", {**features, **segments[-1]}, {"step": step}, slots)
    _apply_step(segments[-1], gradients)
    for segment, graph in zip(segments[-2::-1], reversed(graphs), strict=True):
        gradients = run("segment_step", {**segment, "graph": graph, "gradient": gradients["gradient0"]}, {}, slots)[0]
        _apply_step(segment, gradients)
    for slot, branch in branches.items():
        step_inputs = {**branch, "graph": forward[slot]["graph"], "gradient": gradients[f"gradient{slot}"]}
        _apply_step(branch, run("segment_step", step_inputs, {}, slots)[0])
    return metrics["loss"]


def _apply_step(part: Digests, outputs: Digests) -> None:
    part |= {name: outputs[name] for name in ("weights", "opt")}
