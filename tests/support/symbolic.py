"""Symbolic ops for tests of `fcddt`.

They compute nothing. They pass on small records of slot, step and piece, and assert that values of different steps
never meet. `local` has `at`, the number of steps behind the fronts' weights. The weights of the trunk and of each stage
have a `log`, with [step, slots] for each update. The front of slot k has 2 + k rows.
"""

from __future__ import annotations

from typing import Any

from fog_learning.job.sections import Evaluation, JobFile, Train
from fog_learning.validation.job_reader import resolve_method
from support.schedules import Op

Value = dict[str, Any]


def job(
    rounds: int = 3, evaluation: Evaluation = Evaluation(), model: dict[str, Any] | None = None, **method: Any
) -> JobFile:
    return JobFile(
        "test",
        {"name": "fcddt", "round_steps": 4, **method},
        model or {"name": "cnn" if isinstance(method.get("cut", 1), int | str) else "vgg16"},
        train=Train(rounds=rounds),
        evaluation=evaluation,
    )


def symbolic_ops(the_job: JobFile, tied: bool = False, sole: bool = False) -> dict[str, Op]:
    """Return the ops by name. With `tied`, the last stage borrows weights of the trunk.

    With `sole`, a front that is alone keeps its weights for a round.
    """
    plan = resolve_method(the_job)[1]
    local_fronts, frozen, last_part = plan.takes_local_steps, plan.is_front_frozen, len(plan.cuts)
    pieces = 1 if plan.micro_batches == "auto" else plan.micro_batches

    def init(task, inputs, params):
        facts = {"pieces": pieces, f"borrows{last_part}": float(tied), "sole_front": float(sole)}
        return {"local": {"at": 0}, "trunk": {"log": []}}, facts

    def forward(task, inputs, params):
        examples = 2 + params["slot"]
        work = inputs["work"] if params["index"] else {"sent": [], "done": 0, "count": min(params["count"], examples)}
        assert params["index"] == len(work["sent"]) < work["count"]
        assert frozen or len(work["sent"]) - work["done"] < plan.window(0)
        piece = {
            "slot": params["slot"],
            "step": params["step"],
            "piece": params["index"],
            "local": inputs["local"]["at"],
        }
        work["sent"].append(piece)
        return {"rows": [piece], "work": work}, {"examples": examples, "labels": examples}

    def joined(inputs, prefix):
        return [piece for name in sorted(inputs) if name.startswith(prefix) for piece in inputs[name]]

    def by_slot(prefix, rows):
        return {f"{prefix}{piece['slot']}": [piece] for piece in rows}

    def trunk_forward(task, inputs, params):
        rows, step, part = joined(inputs, "rows"), params["step"], params["part"]
        assert {piece["step"] for piece in rows} == {step}, "rows of different steps met"
        assert local_fronts or frozen or all(piece["local"] == step - 1 for piece in rows), "rows of other weights"
        assert len(inputs["trunk"]["log"]) == step - 1
        assert not tied or part < last_part or inputs["local"] == step - 1, "the loan is that of another step"
        work = inputs["work"] if params["index"] else {"step": step, "graphs": [], "done": 0, "repaid": False}
        assert params["index"] == len(work["graphs"])
        assert len(work["graphs"]) - work["done"] < plan.window(part)
        work["graphs"].append(rows)
        if part < last_part:
            return {"work": work, "rows0": rows, "labels": rows}, {}
        return {"work": work, **(by_slot("features", rows) if plan.u_shaped else {"labels": rows})}, {}

    def front_head(task, inputs, params):
        assert inputs["features"] == [inputs["work"]["sent"][params["index"]]]
        return {"heads": inputs["features"]}, {"loss": 0.1}

    def trunk_backward(task, inputs, params):
        work, part = inputs["work"], params["part"]
        rows = work["graphs"][params["index"]]
        assert params["index"] == work["done"]
        assert inputs.get("labels", joined(inputs, "heads")) == rows, "the gradient belongs to another forward pass"
        work["done"] += 1
        work["repaid"] = [inputs[name] for name in inputs if name.startswith("borrowed")] == [rows]
        outputs = {"cut0": rows} if part > 1 else {} if frozen else by_slot("cut", rows)
        if tied and part == last_part and work["done"] == params["count"]:
            outputs["borrowed"] = rows
        return outputs, {"loss": 1.0 / work["step"]} if "labels" in inputs else {}

    def trunk_step(task, inputs, params):
        forwarded = trunk_forward(task, inputs, params)[0]
        outputs, metrics = trunk_backward(task, forwarded, params)
        return {**outputs, "work": forwarded["work"]}, metrics

    def front_backward(task, inputs, params):
        work = inputs["work"]
        assert inputs["cut"] == [work["sent"][work["done"]]], "the gradient belongs to another forward pass"
        work["done"] += 1
        return {"gradient": [params["slot"], params["step"]]} if work["done"] == work["count"] else {}, {}

    def front_step(task, inputs, params):
        slot, step = front_backward(task, inputs, params)[0]["gradient"]
        if sole:
            assert inputs.get("opt", 0) == inputs["local"]["at"] == step - 1
            return {"local": {"at": step}, "opt": step}, {}
        taken = inputs["local"].get("taken", [])
        assert all(earlier < step for earlier in taken), "a step was taken twice"
        assert inputs.get("opt", 0) == len(taken), "the optimiser is not the one of these weights"
        local = {"at": inputs["local"]["at"], "taken": [*taken, step], "slot": slot}
        return {"local": local, "opt": len(taken) + 1}, {}

    def split_apply(task, inputs, params):
        at = inputs["local"]["at"]
        gradients = sorted(inputs[name] for name in inputs if name.startswith("gradient"))
        assert inputs.get("opt", 0) == at
        assert gradients == [[slot, at + 1] for slot in slots_of(inputs["work"])], "a gradient is missing or outdated"
        return {"local": {"at": at + 1}, "opt": at + plan.is_chain}, {}

    def slots_of(work):
        return sorted({piece["slot"] for rows in work["graphs"] for piece in rows})

    def trunk_update(task, inputs, params):
        work, log = inputs["work"], inputs["trunk"]["log"]
        step = work["step"]
        seen = sorted((piece["slot"], piece["piece"]) for rows in work["graphs"] for piece in rows)
        slots = slots_of(work)
        assert seen == [(slot, piece) for slot in slots for piece in range(min(pieces, 2 + slot))]
        assert work["done"] == len(work["graphs"])
        assert work["repaid"] == (tied and params["part"] == 1)
        assert step == len(log) + 1, f"step {step} was applied after {log}"
        assert inputs.get("opt", 0) == len(log)
        return {"trunk": {"log": [*log, [step, slots]]}, "opt": step}, {}

    def trunk_evaluate(task, inputs, params):
        steps = len(inputs["trunk"]["log"])
        assert not tied or params["part"] < last_part or inputs["local"] == steps
        if params["part"] == 1:
            return {"features": {"rows": inputs["rows"], "steps": steps}}, {}
        assert inputs["rows"]["steps"] == steps, "the stages are of different steps"
        return {"features": inputs["rows"]}, {}

    def split_join(task, inputs, params):
        stages = [inputs[name] for name in inputs if name.startswith("stage")]
        assert stages == [inputs["trunk"]] * (last_part - 1), "a stage has taken other steps than the trunk"
        return {"weights": {**inputs["trunk"], **inputs["local"]}}, {}

    def split_mean(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
        parts = [inputs[name] for name in sorted(inputs)]
        if sole:
            (part,) = parts
            return {"local": part}, {}
        assert len({part["at"] for part in parts}) == 1, "weights of different intervals were averaged"
        assert len({part["slot"] for part in parts}) == len(parts)
        for part in parts:
            assert params[f"examples{part['slot']}"] == len(part["taken"]) * (2 + part["slot"])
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
        "trunk_evaluate": trunk_evaluate,
        "split_init": init,
        "trunk_lend": lambda task, inputs, params: ({"loan": len(inputs["trunk"]["log"])}, {}),
        "front_forward": forward,
        "trunk_step": trunk_step,
        "trunk_forward": trunk_forward,
        "front_head": front_head,
        "trunk_backward": trunk_backward,
        "front_backward": front_backward,
        "front_step": front_step,
        "trunk_update": trunk_update,
        "split_apply": split_apply,
        "split_mean": split_mean,
        "split_join": split_join,
        "evaluate": lambda task, inputs, params: ({}, {"accuracy": len(inputs["weights"]["log"]) / 100, "loss": 0.5}),
    }
