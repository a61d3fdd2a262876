"""Symbolic computations for tests of `fcddt`, a form of split learning (Qian and Barzegaran 2021).

In Fog Computing-based Decomposed Deep Training, the model's first layers (the front) run on each node with data, and
the rest (the trunk) on one node. A slot is the number of a front's part of the data. The tasks request ops (tensor
computations) by name. The ops here compute nothing. They pass on small records of slot and step, and assert that values
of different steps never meet.

These are the main values:

    local  the front's weights, where `at` is the number of steps behind them
    trunk  the trunk's weights, whose `log` has [step, slots] for each update
    rows   a front's activations at the cut between front and trunk
    cut    the gradient of those activations
    graph  what a forward pass keeps for its backward pass
    opt    the optimiser's state

In the U-shaped variant the last layers (`tail`) also run on the fronts. The trunk then sends them its `features`, and
gets back their gradient, `heads`.
"""

from __future__ import annotations

from typing import Any

from fog_learning.job.sections import Evaluation, JobFile, Train
from support.schedules import Op

Value = dict[str, Any]


def job(
    rounds: int = 3, evaluation: Evaluation = Evaluation(), model: dict[str, Any] | None = None, **method: Any
) -> JobFile:
    return JobFile(
        "test",
        {"name": "fcddt", "round_steps": 4, **method},
        model or {"name": "cnn"},
        train=Train(rounds=rounds),
        evaluation=evaluation,
    )


def symbolic_ops(local_fronts: bool = False, frozen: bool = False) -> dict[str, Op]:
    """Return the ops by name.

    Args:
        local_fronts: Whether each front updates its own weights, which are averaged at intervals.
        frozen: Whether the front does not learn.
    """

    def forward(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        rows = {"slot": params["slot"], "step": params["step"], "local": inputs["local"]["at"]}
        graph = {} if frozen else {"graph": {**rows, "used": False}}
        return {"rows": rows, **graph}, {"examples": 10 + params["slot"]}

    def check_rows(inputs: Value) -> tuple[int, list[int]]:
        rows = [inputs[name] for name in sorted(inputs) if name.startswith("rows")]
        steps, slots = {row["step"] for row in rows}, [row["slot"] for row in rows]
        assert len(steps) == 1, "rows of different steps met"
        assert len(slots) == len(set(slots))
        step = steps.pop()
        if not local_fronts and not frozen:
            assert all(row["local"] == step - 1 for row in rows), "rows were made with other weights than the trunk has"
        if log := inputs["trunk"]["log"]:
            last_step, _ = log[-1]
            assert last_step == step - 1
        return step, slots

    def trunk_step(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        step, slots = check_rows(inputs)
        cuts = {} if frozen else {f"cut{slot}": {"slot": slot, "step": step} for slot in slots}
        return {**cuts, "grads": [step, sorted(slots)]}, {"loss": 1.0 / step}

    def trunk_forward(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        step, slots = check_rows(inputs)
        return {
            **{f"features{slot}": {"slot": slot, "step": step} for slot in slots},
            "graph": [step, sorted(slots)],
        }, {}

    def front_head(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        assert inputs["features"] == {"slot": params["slot"], "step": params["step"]}
        return {"heads": inputs["features"], "tail": [params["slot"], params["step"]]}, {"loss": 0.1}

    def trunk_backward(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        step, slots = inputs["graph"]
        heads = [inputs[name] for name in sorted(inputs) if name.startswith("heads")]
        assert sorted(head["slot"] for head in heads) == slots
        assert all(head["step"] == step for head in heads)
        return {**{f"cut{slot}": {"slot": slot, "step": step} for slot in slots}, "grads": [step, slots]}, {}

    def check_cut(inputs: Value, slot: int) -> tuple[int, int]:
        graph, cut = inputs["graph"], inputs["cut"]
        assert (graph["slot"], graph["step"]) == (cut["slot"], cut["step"]), (
            "the gradient belongs to another forward pass"
        )
        assert inputs.get("tail", [cut["slot"], cut["step"]]) == [cut["slot"], cut["step"]]
        return cut["slot"], cut["step"]

    def front_backward(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        slot, step = check_cut(inputs, params["slot"])
        return {"gradient": [slot, step]}, {}

    def front_step(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        slot, step = check_cut(inputs, params["slot"])
        taken = inputs["local"].get("taken", [])
        assert all(earlier < step for earlier in taken), "a step was taken twice"
        assert inputs.get("opt", 0) == len(taken), "the optimiser is not the one of these weights"
        return {
            "local": {"at": inputs["local"]["at"], "taken": [*taken, step], "slot": slot},
            "opt": len(taken) + 1,
        }, {}

    def split_apply(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        assert inputs.get("opt", 0) == inputs["local"]["at"]
        gradients = sorted(inputs[name] for name in inputs if name.startswith("gradient"))
        return {"local": {"at": inputs["local"]["at"] + 1}, "opt": [inputs["local"]["at"], gradients]}, {}

    def trunk_gradients(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        parts = [inputs[name] for name in inputs if name.startswith("grads")]
        (step,) = {step for step, _ in parts}
        slots = sorted(slot for _, part_slots in parts for slot in part_slots)
        return {"grads": [step, slots]}, {}

    def trunk_update(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        step, slots = trunk_gradients(task, inputs, params)[0]["grads"]
        log = inputs["trunk"]["log"]
        assert len(slots) == len(set(slots))
        assert step == len(log) + 1, f"step {step} was applied after {log}"
        if local_fronts or frozen:
            assert inputs.get("opt", 0) == len(log)
        else:
            assert inputs["opt"] == [len(log), [[slot, step] for slot in slots]], (
                "a gradient is missing, or of another step"
            )
        return {"trunk": {"log": [*log, [step, slots]]}, "opt": step}, {}

    def split_mean(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        parts = [inputs[name] for name in sorted(inputs)]
        assert len({part["at"] for part in parts}) == 1, "weights of different intervals were averaged"
        assert len({part["slot"] for part in parts}) == len(parts)
        for part in parts:
            assert params[f"examples{part['slot']}"] == len(part["taken"]) * (10 + part["slot"])
        return {"local": {"at": max(part["taken"][-1] for part in parts)}}, {}

    def front_evaluate(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        """Evaluate the k + 1 batches of slot k, one in each call. The accuracy is the trunk's steps over 100."""
        slot = params["slot"]
        batch = params["batch"]
        seen = inputs.get("outputs", [])
        if batch:
            assert inputs["features"]["rows"] == [slot, batch - 1, inputs["local"]["at"]], (
                "the outputs belong to other rows"
            )
            seen = [*seen, inputs["features"]["steps"]]
        assert len(seen) == batch
        if batch <= slot:
            return {"rows": [slot, batch, inputs["local"]["at"]], "outputs": seen}, {}
        (steps,) = set(seen)
        assert local_fronts or frozen or steps == inputs["local"]["at"], "front and trunk are of different steps"
        return {"outputs": []}, {"accuracy": steps / 100, "loss": 0.5, "examples": float(batch)}

    return {
        "front_evaluate": front_evaluate,
        "trunk_evaluate": lambda task, inputs, params: (
            {"features": {"rows": inputs["rows"], "steps": len(inputs["trunk"]["log"])}},
            {},
        ),
        "split_init": lambda task, inputs, params: ({"local": {"at": 0}, "trunk": {"log": []}}, {}),
        "front_forward": forward,
        "trunk_step": trunk_step,
        "trunk_forward": trunk_forward,
        "front_head": front_head,
        "trunk_backward": trunk_backward,
        "front_backward": front_backward,
        "front_step": front_step,
        "trunk_gradients": trunk_gradients,
        "trunk_update": trunk_update,
        "split_apply": split_apply,
        "split_mean": split_mean,
        "split_join": lambda task, inputs, params: ({"weights": {**inputs["trunk"], **inputs["local"]}}, {}),
        "evaluate": lambda task, inputs, params: ({}, {"accuracy": len(inputs["weights"]["log"]) / 100, "loss": 0.5}),
    }
