"""Split training gives the same losses as training the uncut model on the union of the batches, at every cut and on any
number of nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from msgspec.structs import replace
from torch.utils.flop_counter import FlopCounterMode

from fog_common.errors import OpError
from fog_common.runtime.machine import Left
from fog_learning.core.costs.traffic import row_bytes
from fog_learning.core.torch_weights import Weights
from fog_learning.job.participation import Participation, random_draw
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.methods.centralized import costs as centralized_traffic
from fog_learning.methods.fcddt import costs as fcddt_traffic
from fog_learning.methods.fcddt.plan import Plan
from fog_learning.models import resolve_model
from fog_learning.models.build import build_module
from fog_learning.protocols.star import traffic as fedavg_traffic
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.segments import pack_activations, unpack_activations
from fog_learning.validation.job_reader import resolve_method
from support import uncut
from support.few import tiered_cases
from support.inline import InlineRun
from support.uncut import (
    MODELS,
    OPTIMIZERS,
    STEPS,
    TOLERANCES,
    backend_of,
    batch_sizes,
    job_for,
    max_relative_error,
    uncut_losses,
)

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module", autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module")
def toy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return uncut.write_toy_data(tmp_path_factory.mktemp("toy"))


def losses_of(
    job: JobFile, toy: Path, nodes: int, backend: TorchBackend | None = None
) -> tuple[list[float], InlineRun]:
    inline = InlineRun(job, backend or backend_of(job, toy, nodes), nodes)
    inline.run()
    return inline.measured["loss"], inline


@cache
def expected(toy: Path, model: str, optimizer: str, nodes: int, dtype: str) -> list[float]:
    """The whole model's losses, which know of no cut."""
    job = job_for(model, optimizer, nodes, dtype)
    return uncut_losses(job, backend_of(job, toy, nodes), STEPS[dtype], nodes)


def distance(toy: Path, model: str, cut: int, shaped: bool, optimizer: str, nodes: int, dtype: str) -> float:
    losses, _ = losses_of(job_for(model, optimizer, nodes, dtype, cut=cut, u_shaped=shaped), toy, nodes)
    assert len(losses) == STEPS[dtype]
    return max_relative_error(losses, expected(toy, model, optimizer, nodes, dtype))


CUTS = [
    (model, cut, shaped)
    for model, (_, blocks) in MODELS.items()
    for cut in range(1, blocks)
    for shaped in (False, True)
    if cut < blocks - shaped
]
NAMES = list(OPTIMIZERS)
# every cut twice; optimisers and numbers of nodes take turns, so that each meets each other and every model
CASES = [
    (*cut, NAMES[(i // 2 + 2 * turn) % 3], 1 + (i + 2 * turn) % 5) for i, cut in enumerate(CUTS) for turn in range(2)
]
SOME = [case for case in CASES[::2] if case[0] == "mlp" or case[1] == 2]
"""Every cut of the cheapest model, and both shapes of one cut of the others."""
CASES64 = [(*cut, NAMES[i % 3], 3 - i // 3 % 3) for i, cut in enumerate(CUTS) if cut[1] == 2]
ALL = [(*cut, optimizer, nodes) for cut in CUTS for optimizer in OPTIMIZERS for nodes in range(1, 6)]


@pytest.mark.parametrize(
    ("model", "cut", "shaped", "optimizer", "nodes"),
    tiered_cases([*SOME, *(case for case in CASES if case not in SOME)], 0, len(SOME)),
)
def test_the_first_50_losses_are_those_of_the_uncut_model(
    toy: Path, model: str, cut: int, shaped: bool, optimizer: str, nodes: int
) -> None:
    assert distance(toy, model, cut, shaped, optimizer, nodes, "float32") < TOLERANCES["float32"]


@pytest.mark.slow
@pytest.mark.parametrize(("model", "cut", "shaped", "optimizer", "nodes"), tiered_cases(CASES64, 0, 2))
def test_200_losses_in_float64_are_those_of_the_uncut_model(
    toy: Path, model: str, cut: int, shaped: bool, optimizer: str, nodes: int
) -> None:
    assert distance(toy, model, cut, shaped, optimizer, nodes, "float64") < TOLERANCES["float64"]
    losses = expected(toy, model, optimizer, nodes, "float64")
    assert sum(losses[-20:]) < 0.9 * sum(losses[:20]), "it learns something"


@pytest.mark.slow
@pytest.mark.parametrize("dtype", STEPS)
@pytest.mark.parametrize(("model", "cut", "shaped", "optimizer", "nodes"), ALL)
def test_losses_match_the_uncut_model_for_every_cut_optimizer_and_node_count(
    toy: Path, model: str, cut: int, shaped: bool, optimizer: str, nodes: int, dtype: str
) -> None:
    assert distance(toy, model, cut, shaped, optimizer, nodes, dtype) < TOLERANCES[dtype]


def test_with_sampling_a_step_is_that_of_the_uncut_model_on_the_drawn_nodes(toy: Path) -> None:
    job = replace(job_for("mlp", "sgd", 4, "float64", steps=8, round_steps=2), participation=Participation(count=2))
    backend, expected = backend_of(job, toy, 4), []
    losses, inline = losses_of(job, toy, 4, backend)
    module = build_module(backend.models.spec, seed=job.seed, dtype=torch.float64)
    optimizer = torch.optim.SGD(module.parameters(), lr=job.train.lr)
    for step in range(8):
        drawn = sorted(range(4), key=lambda slot: random_draw(job.seed, 1 + step // 2, slot))[:2]
        x, y = map(torch.cat, zip(*(backend.batches.batch_at(slot, step) for slot in drawn), strict=True))
        loss = torch.nn.functional.cross_entropy(module(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        expected.append(float(loss.detach()))
    assert max_relative_error(losses, expected) < 1e-12
    count = fcddt_traffic.traffic(
        job, resolve_method(job)[1], backend.models.spec, list(inline.closed_rounds.values()), None
    )
    assert count is not None and count.formula_bytes == pytest.approx(sum(inline.sent_bytes.values()), rel=0.03)


def test_the_cases_cover_every_relevant_pair_of_parameters() -> None:
    assert {case[:3] for case in CASES} == set(CUTS)
    assert {(case[0], case[4]) for case in CASES} == {(model, nodes) for model in MODELS for nodes in range(1, 6)}
    assert {(case[0], case[2], case[3]) for case in CASES} == {
        (model, shaped, optimizer) for model, _, shaped in CUTS for optimizer in OPTIMIZERS
    }
    assert {case[3:] for case in CASES} == {(optimizer, nodes) for optimizer in OPTIMIZERS for nodes in range(1, 6)}
    assert {(case[0], case[2]) for case in CASES64} == {(model, shaped) for model, _, shaped in CUTS}


@pytest.mark.parametrize("nodes", range(2, 6))
def test_the_toy_data_gives_the_nodes_unequal_batches(toy: Path, nodes: int) -> None:
    sizes = batch_sizes(backend_of(job_for("mlp", "sgd", nodes), toy, nodes), nodes)
    assert max(sizes) >= 1.5 * min(sizes)


# -- the comparison detects injected bugs ------------------------------------------------------


class FaultyBackend(TorchBackend):
    """A backend that corrupts the inputs of its ops with `spoil`."""

    spoil: Callable[[str, dict[str, Any], dict[str, Any]], None]

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> Any:
        ours, counts = dict(inputs), dict(params)
        self.spoil(op, ours, counts)
        return super().run(op, task, ours, counts)


def a_front_forgotten(op: str, inputs: dict[str, Any], params: dict[str, Any]) -> None:
    if op == "split_apply":
        inputs.pop("gradient1")


def the_mean_over_one_nodes_rows(op: str, inputs: dict[str, Any], params: dict[str, Any]) -> None:
    if op == "trunk_step":
        params["total"] = params["examples0"]


def no_momentum_on_the_nodes(op: str, inputs: dict[str, Any], params: dict[str, Any]) -> None:
    if op == "split_apply" and "opt" in inputs:
        for name in inputs["local"]:
            inputs["opt"].pop(f"momentum/{name}", None)


def a_mean_in_the_place_of_the_sum(op: str, inputs: dict[str, Any], params: dict[str, Any]) -> None:
    if op == "split_apply":
        for slot in range(3):
            inputs[f"gradient{slot}"] = Weights(
                {name: gradient / 3 for name, gradient in inputs[f"gradient{slot}"].items()}
            )


def a_node_is_one_step_behind(op: str, inputs: dict[str, Any], params: dict[str, Any]) -> None:
    if op == "front_forward" and params["slot"] == 0:  # it has more rows than go into a batch
        params["step"] = max(1, params["step"] - 1)


INJECTED_BUGS = [
    a_front_forgotten,
    the_mean_over_one_nodes_rows,
    no_momentum_on_the_nodes,
    a_mean_in_the_place_of_the_sum,
    a_node_is_one_step_behind,
]


@pytest.mark.parametrize("spoil", INJECTED_BUGS)
@pytest.mark.parametrize("model", tiered_cases(MODELS, 0, 1))
def test_the_comparison_with_the_uncut_model_detects_injected_bugs(toy: Path, model: str, spoil: Any) -> None:
    job = job_for(model, "momentum", 3, cut=2)
    backend = FaultyBackend(
        job, {f"front-{slot}": slot for slot in range(3)} | {"trunk": -1}, 3, {"toy": str(toy)}, env={}
    )
    backend.spoil = spoil
    losses, _ = losses_of(job, toy, 3, backend)
    assert max_relative_error(losses, expected(toy, model, "momentum", 3, "float32")) > 10 * TOLERANCES["float32"]


# -- what else is exact ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("optimizer", "nodes", "method"),
    [
        ("adam", 4, {"micro_batches": 5}),
        ("adam", 1, {"cut": [2, 3], "micro_batches": 2}),
        ("momentum", 2, {"cut": [1, 2, 3], "micro_batches": 3}),
        ("adam", 4, {"cut": ["c1", "c2"], "micro_batches": 4, "u_shaped": True}),
    ],
)
def test_micro_batches_and_stages_are_exact_in_any_order_of_arrival(toy, optimizer, nodes, method):
    job = job_for("cnn", optimizer, nodes, "float64", steps=10, round_steps=5, **method)
    losses, inline = losses_of(job, toy, nodes)
    module = build_module(inline.backend.models.spec, seed=job.seed, dtype=torch.float64)
    assert max_relative_error(losses, uncut_losses(job, inline.backend, 10, nodes, module=module)) < 1e-12
    assert list(inline.weights()) == list(module.state_dict())
    assert max((inline.weights()[name] - each).abs().max() for name, each in module.state_dict().items()) < 1e-12
    shuffled = InlineRun(job, inline.backend, nodes)
    shuffled.order_rng = Random(1)
    shuffled.run()
    assert shuffled.measured["loss"] == losses


@pytest.mark.parametrize("method", [{"sync_every": 5}, {"backward": "frozen_front"}, {"wire": "int8"}])
def test_micro_batches_and_stages_change_nothing_in_the_other_variants(toy, method):
    stages = {} if "wire" in method else {"cut": [1, 3]}
    whole, divided = (
        losses_of(job_for("mlp", "sgd", 3, "float64", steps=10, **method, **more), toy, 3)[0]
        for more in ({}, {"micro_batches": 3, **stages})
    )
    assert max_relative_error(divided, whole) < 1e-9


@pytest.mark.parametrize("where", ["central", "federated"])
def test_a_chain_evaluates_and_keeps_the_models_that_one_trunk_does(toy, where):
    jobs = (job_for("mlp", "adam", 2, "float64", steps=6, round_steps=2, cut=cut) for cut in (1, [1, 2, 3]))
    one, chain = (losses_of(replace(job, evaluation=Evaluation(where, keep_every=2)), toy, 2)[1] for job in jobs)
    assert "accuracy" in one.closed_rounds[3].numbers
    for number, record in one.closed_rounds.items():
        assert chain.closed_rounds[number].numbers == pytest.approx(record.numbers)
    kept = [run._value("trunk", run.machines["trunk"].kept_models()[2]) for run in (one, chain)]
    assert all(torch.allclose(kept[0][name], kept[1][name], rtol=0, atol=1e-12) for name in kept[0])


def test_a_sole_front_sends_its_state_once_a_round_and_resumes_exactly(toy):
    job = job_for("mlp", "adam", 1, "float64", steps=15, round_steps=5, cut=[1, 2])
    _, calm = losses_of(job, toy, 1)
    front_bytes = 8 * calm.backend.models.spec.facts()[0].parameters
    assert calm.sent_bytes["StepCall"] + calm.sent_bytes["FrontUpdate"] == pytest.approx(10 * front_bytes, rel=0.05)
    inline = InlineRun(job, calm.backend, 1)
    while len(inline.measured.get("loss", ())) < 8:
        inline.step()
    inline.queue.append(("trunk", Left(inline.peers["front-0"])))
    inline.rejoin("front-0")
    inline.run()
    assert len(inline.measured["loss"]) > 15
    assert all(torch.equal(tensor, calm.weights()[name]) for name, tensor in inline.weights().items())


def test_only_the_trunk_and_the_last_stage_get_labels(toy):
    class Watching(TorchBackend):
        def run(self, op, task, inputs, params):
            if any(isinstance(value, dict) and "labels" in value for value in inputs.values()):
                seen.add(task)
            return super().run(op, task, inputs, params)

    for u_shaped, expected_tasks in ((False, {"trunk", "stage-1"}), (True, set())):
        job, seen = job_for("lenet5", "sgd", 1, steps=2, round_steps=2, cut=[1, 2, 3], u_shaped=u_shaped), set()
        losses_of(job, toy, 1, Watching(job, {"front-0": 0, "trunk": -1}, 1, {"toy": str(toy)}, env={}))
        assert seen == expected_tasks


def test_fronts_wait_for_two_thirds_of_the_trunks_flops_and_none_are_repeated(toy: Path) -> None:
    backend = backend_of(job_for("cnn", "sgd", 2), toy, 2)
    inputs, params = rows_of(backend)
    with FlopCounterMode(display=False) as forward:
        backend.run("trunk_forward", "trunk", inputs, params)
    with FlopCounterMode(display=False) as step:
        work = backend.run("trunk_step", "trunk", inputs, params)[0]["work"]
    with FlopCounterMode(display=False) as update:
        backend.run("trunk_update", "trunk", {"trunk": inputs["trunk"], "work": work}, {})
    assert step.get_total_flops() / 2 == update.get_total_flops() == forward.get_total_flops() > 0


def test_a_frozen_front_trains_like_the_uncut_model_with_frozen_first_blocks(toy: Path) -> None:
    job = job_for("cnn", "momentum", 3, "float64", steps=50, cut="c2", backward="frozen_front")
    losses, inline = losses_of(job, toy, 3)
    assert max_relative_error(losses, uncut_losses(job, inline.backend, 50, 3, frozen=("c1.", "c2."))) < 1e-9


@pytest.mark.slow
@pytest.mark.parametrize(
    "method", tiered_cases([{}, {"sync_every": 5}, {"u_shaped": True}, {"backward": "frozen_front"}], 0, 2)
)
def test_a_trunk_that_restarts_continues_with_the_same_losses(toy: Path, method: dict[str, Any]) -> None:
    job = job_for("cnn", "adam", 3, steps=40, cut=1, **method)
    undisturbed, one = losses_of(job, toy, 3)
    inline = InlineRun(job, backend_of(job, toy, 3), 3)
    while inline.finished is None:
        name, event = inline.queue.popleft()
        inline._perform(name, inline.machines[name].step(event, 0.0))
        if len(inline.measured.get("loss", [])) == 27 and inline.peers["trunk"].incarnation == 1:
            inline.restart("trunk")
    losses = inline.measured["loss"]
    assert losses[:20] + losses[27:] == undisturbed, "from the checkpoint of step 20 on, the same again"
    assert losses[20:27] == undisturbed[20:27]
    ours, theirs = inline.weights(), one.weights()
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)


@pytest.mark.slow
def test_the_result_is_the_full_model_with_its_evaluated_accuracy(toy: Path) -> None:
    job = job_for("mlp", "adam", 3, "float64", steps=120, evaluation="central", cut=1, u_shaped=True)
    _, inline = losses_of(job, toy, 3)
    weights = inline.weights()
    assert list(weights) == list(inline.backend.models.spec.parameter_shapes())
    params = inline.backend.run("evaluate", "trunk", {"weights": weights}, {})[1]
    assert inline.finished is not None
    assert inline.finished.numbers["accuracy"] == params["accuracy"] > 0.5


# -- what is not exact, and by how much --------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "bound"),
    tiered_cases(
        [
            ({"wire": "float16"}, 2e-2),
            ({"wire": {"quantize": 4}}, 0.2),
            ({"sync_every": 5, "u_shaped": True}, 0.5),
            ({"wire": "int8"}, 0.2),
            ({"sync_every": 5}, 0.5),
        ],
        0,
        3,
    ),
)
def test_inexact_variants_stay_close_to_the_uncut_losses(toy: Path, method: dict[str, Any], bound: float) -> None:
    job = job_for("cnn", "sgd", 3, "float64", steps=50, cut=1, **method)
    losses, inline = losses_of(job, toy, 3)
    assert 1e-7 < max_relative_error(losses, uncut_losses(job, inline.backend, 50, 3)) < bound


def test_with_one_node_sync_every_changes_nothing_for_plain_sgd(toy: Path) -> None:
    job = job_for("cnn", "sgd", 1, "float64", steps=50, cut=1, sync_every=5)
    losses, inline = losses_of(job, toy, 1)
    assert max_relative_error(losses, uncut_losses(job, inline.backend, 50, 1)) < 1e-9


def test_int8_rows_are_within_half_a_step_of_their_scale() -> None:
    values = torch.randn(7, 3, 5) * torch.logspace(-3, 3, 7)[:, None, None]
    sent = pack_activations("z", values, "int8")
    back = sent["z"] * sent["z.scale"][:, None, None]
    assert bool(((back - values).abs() <= 0.501 * sent["z.scale"][:, None, None]).all())
    assert bool((pack_activations("z", torch.zeros(2, 3), "int8")["z"] == 0).all())


def test_int8_keeps_the_small_tokens_beside_a_huge_one(toy):
    values = torch.randn(2, 17, 256, generator=torch.Generator().manual_seed(0))
    values[:, 0] *= 1000
    sent = pack_activations("z", values, "int8")
    back = unpack_activations("z", sent, backend_of(job_for("mlp", "sgd", 1), toy, 1), "int8")
    assert ((back - values).norm(dim=2) / values.norm(dim=2)).max() < 0.01
    assert sum(tensor.nbytes for tensor in sent.values()) == 2 * row_bytes(17 * 256, "int8", 4) < 0.26 * values.nbytes


@pytest.mark.parametrize("size", [1e-12, 1e-6, 1.0, 1e7])
def test_float16_keeps_small_and_large_rows(size: float) -> None:
    """Plain float16 holds nothing below 6e-8 and nothing above 65504."""
    values = torch.tensor([[1.0, -0.5, 0.01], [0.0, 0.0, 0.0]]) * size
    sent = pack_activations("z", values, "float16")
    assert sent["z"].dtype == torch.float16
    back = sent["z"].float() * sent["z.scale"][:, None]
    assert torch.allclose(back, values, rtol=1e-3, atol=0.0)


# -- what is refused ---------------------------------------------------------------------------


def rows_of(backend: TorchBackend, **changed: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Inputs of a trunk_step, with labels of slot 1 as given (None: missing)."""
    first = backend.run("split_init", "trunk", {}, {"part": 1})[0]
    params = {"step": 1, "index": 0, "count": 1}
    rows = {
        f"rows{slot}": backend.run("front_forward", f"front-{slot}", first, {"slot": slot, **params})[0]["rows"]
        for slot in (0, 1)
    }
    params |= {f"examples{slot}": len(rows[f"rows{slot}"]["z"]) for slot in (0, 1)}
    for name, value in changed.items():
        rows["rows1"].pop(name)
        if value is not None:
            rows["rows1"][name] = value
    return {"trunk": first["trunk"], **rows}, {**params, "part": 1, "total": params["examples0"] + params["examples1"]}


@pytest.mark.parametrize(
    ("labels", "text"),
    [
        (None, "slot 1 sent activations without labels.* set method.u_shaped: true"),
        (torch.zeros(3, dtype=torch.uint8), "slot 1 sent 3 labels for 9 rows"),
        (torch.full((9,), 7, dtype=torch.uint8), "slot 1 sent label 7, the model has 4 outputs"),
        (torch.full((9,), -1, dtype=torch.int32), "slot 1 sent label -1, the model has 4 outputs"),
    ],
)
def test_labels_that_the_trunk_cannot_use_are_refused_by_the_slots_name(toy: Path, labels: Any, text: str) -> None:
    backend = backend_of(job_for("mlp", "sgd", 2), toy, 2)
    inputs, params = rows_of(backend, labels=labels)
    with pytest.raises(OpError, match=text):
        backend.run("trunk_step", "trunk", inputs, params)


# -- bytes -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        {},
        {"sync_every": 5},
        {"u_shaped": True},
        {"backward": "frozen_front"},
        *({"wire": wire} for wire in ("float16", "int8", {"quantize": 4})),
        {"wire": {"topk": 0.25}, "u_shaped": True},
    ],
)
def test_bytes_sent_are_those_of_the_formula(toy: Path, method: dict[str, Any]) -> None:
    nodes, steps = 4, 20
    job = job_for("cnn", "sgd", nodes, steps=steps, cut=1, **method)
    _, inline = losses_of(job, toy, nodes)
    _, plan = resolve_method(job)
    assert isinstance(plan, Plan)
    expected = fcddt_traffic.traffic_per_step(inline.backend.models.spec, plan, batch_sizes(inline.backend, nodes))
    sent = inline.sent_bytes
    up = sum(sent.get(kind, 0) for kind in ("FrontActivations", "TailGradient", "FrontUpdate")) / steps
    down = sum(sent.get(kind, 0) for kind in ("CutGradient", "TrunkOutputs")) / steps
    headers = 300 * 2 * nodes
    assert expected.up <= up <= 1.01 * expected.up + headers
    assert expected.down <= down <= 1.01 * expected.down + headers
    assert sent["StepCall"] / steps == pytest.approx(
        expected.broadcast, rel=0.05, abs=2000 / steps * (2 if plan.is_front_frozen else 0) + 600
    )


def test_values_sent_per_step_match_the_counts_in_the_paper() -> None:
    spec = resolve_model({"name": "mlp", "hidden": [64]}, (784,), 10)
    assert paper_counts(spec) == (113_280 // 2, 101_780, 78_400)


def paper_counts(spec: Any) -> tuple[int, int, int]:
    """Per node and step at B = 100: FCDDT, FL, CC."""
    return (
        fcddt_traffic.paper_values_per_step(spec, 1, [100]),
        fedavg_traffic.paper_values_per_step(spec, 1),
        centralized_traffic.paper_values_per_step(spec, [100]),
    )


@pytest.mark.parametrize("claimed", [0, 10**9])
@pytest.mark.parametrize(("param", "word"), [("examples1", "rows"), ("labels1", "labels")])
def test_a_front_cannot_scale_a_step_by_the_rows_that_it_claims(toy, claimed, param, word):
    backend = backend_of(job_for("cnn", "sgd", 2), toy, 2)
    inputs, params = rows_of(backend)
    with pytest.raises(OpError, match=f"slot 1 counted {claimed} {word}"):
        backend.run("trunk_step", "trunk", inputs, {**params, "total": 1000 + claimed, param: claimed})
