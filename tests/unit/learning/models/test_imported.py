"""A custom module is cut into segments, or refused with the reason."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from msgspec.structs import replace
from torch.nn.functional import cross_entropy

from fog_common.errors import ConfigError, OpError
from fog_learning.job.sections import Evaluation, JobFile, Privacy, Train
from fog_learning.models import resolve_model
from fog_learning.models.build import build_deferred, build_module, keep_segment
from fog_learning.models.module_blocks import block_names, nested_blocks
from fog_learning.models.module_cuts import survey_cuts
from fog_learning.models.module_outline import ModuleOutline, outline_module
from fog_learning.models.module_segment import Segment
from fog_learning.training.backends.torch import TorchBackend
from support import modules, networks
from support.few import tiered_cases
from support.inline import InlineRun

pytestmark = pytest.mark.thorough

SHAPE = (1, 8, 8)


@pytest.fixture(scope="module", autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def build_seeded(kind: type[torch.nn.Module], **options: Any) -> torch.nn.Module:
    torch.manual_seed(0)
    return kind(SHAPE, 4, **options)


def outline_of(module: torch.nn.Module) -> ModuleOutline:
    return outline_module(module, SHAPE, nested_blocks(module))


def test_blocks_are_named_in_the_order_of_their_use():
    assert block_names(build_seeded(modules.Residual), SHAPE) == ("stem", "deep", "body", "head")
    assert block_names(build_seeded(modules.Wrapped), SHAPE) == ("net.1", "net.3", "net.5")
    assert outline_of(build_seeded(networks.Listed)).blocks == ("embed", "blocks.0", "blocks.1", "blocks.2", "head")


@pytest.mark.parametrize(
    "kind", [modules.Residual, modules.Wrapped, modules.Dropping, modules.Skipping, modules.Repeating, networks.UNet]
)
def test_segments_of_one_block_each_compute_the_same_as_the_full_module(kind: type[torch.nn.Module]):
    full_module = build_seeded(kind)
    outline = outline_of(full_module)
    segments = [Segment(full_module, outline, index, index + 1) for index in range(len(outline.blocks))]
    for size in (1, 5):
        x = torch.randn(size, *SHAPE)
        torch.manual_seed(1)
        parts = torch.nn.Sequential(*segments)(x)
        torch.manual_seed(1)
        assert torch.allclose(parts, full_module(x), atol=1e-6)
    assert sorted(name for segment in segments for name in segment.state_dict()) == sorted(full_module.state_dict())


def test_a_segment_refuses_examples_of_another_shape_than_its_cut_has():
    full_module = build_seeded(modules.Skipping)
    with pytest.raises(OpError, match=r"shape \(12,\) have crossed the cut, which takes \(24,\)"):
        Segment(full_module, outline_of(full_module), 2, 3)(torch.zeros(2, 12))


def test_a_segment_fails_if_forward_takes_another_path_than_when_it_was_cut():
    class Moody(modules.Residual):
        doubles = False

        def forward(self, x):
            return super().forward(x * 2 if self.doubles else x)

    full_module = build_seeded(Moody)
    front = Segment(full_module, outline_of(full_module), 0, 1)
    full_module.doubles = True
    with pytest.raises(OpError, match="forward makes other calls for this batch"):
        front(torch.zeros(2, *SHAPE))


def test_a_block_that_is_used_twice_is_no_cut_point_for_serving():
    with pytest.raises(ConfigError, match="uses its block second 2 times"):
        block_names(build_seeded(modules.Repeating), SHAPE)


def test_an_impossible_segment_is_refused_with_the_names():
    spec = resolve_model({"import": "support.modules:Residual"}, SHAPE, 4)
    with pytest.raises(ConfigError, match=r"blocks 0\.\.3 \(stem, deep, body, head\), not 2\.\.5"):
        keep_segment(*build_deferred(spec, 0, torch.float32), outline_of(build_module(spec)), 2, 6)


def test_measured_blocks_add_up_to_the_full_module():
    full_module = build_seeded(modules.Residual)
    blocks, impossible = survey_cuts(full_module, SHAPE)
    assert not impossible
    assert [block.name for block in blocks] == ["stem", "deep", "body", "head"]
    assert sum(block.parameters for block in blocks) == sum(parameter.numel() for parameter in full_module.parameters())
    assert [block.output_shape for block in blocks] == [(6, 8, 8), (96,), (16,), (4,)]
    assert [block.activation_bytes for block in blocks] == [6 * 64 * 4, 96 * 4, 16 * 4, 4 * 4]
    linear = 2 * 16 * 4
    assert blocks[3].flops == linear and blocks[0].flops == 2 * 9 * 6 * 64
    assert blocks[0].kept_values == 64 + 6 * 64, "its input, and the output of the ReLU"


def test_measuring_blocks_reports_where_no_cut_is_possible():
    blocks, impossible = survey_cuts(build_seeded(networks.LateInput), SHAPE)
    assert list(impossible) == ["embed"]
    assert blocks[0].output_shape == ()


def test_measured_blocks_agree_with_the_specs_of_built_in_models():
    spec = resolve_model({"name": "cnn", "channels": [4, 6]}, (1, 12, 12), 4)
    ours = {block.name: (block.parameters, block.flops, block.output_shape) for block in spec.facts()}
    measured, impossible = survey_cuts(build_module(spec), (1, 12, 12))
    assert not impossible
    for block in measured:
        parameters, flops, _ = ours[block.name]
        assert (block.parameters, block.flops) == (parameters, flops)


# -- trained by fcddt ----------------------------------------------------------------------


def job_for(cut: int | str, **method: Any) -> JobFile:
    model = {"import": "support.modules:Residual", "arguments": {"width": 4}}
    train = Train(rounds=2, batch_size=16, lr=0.05, momentum=0.9, dtype="float64")
    return JobFile(
        "own",
        {"name": "fcddt", "cut": cut, "round_steps": 10, **method},
        model,
        train=train,
        evaluation=Evaluation("none"),
        seed=3,
    )


def backend_for(job: JobFile, slots: int, *, allow: tuple[str, ...] = ("support.modules",)) -> TorchBackend:
    return TorchBackend(
        job,
        {f"front-{slot}": slot for slot in range(slots)},
        slots,
        device="cpu",
        threads=1,
        evaluates=True,
        allow_models=allow,
    )


def uncut_losses(job: JobFile, slots: int) -> list[float]:
    """Return the losses of the uncut module on the union of the slots' batches."""
    backend = backend_for(job, slots)
    module = backend.models.module().train()
    backend.models.load(module, backend.models.initial_weights())
    optimiser, losses = torch.optim.SGD(module.parameters(), lr=job.train.lr, momentum=job.train.momentum), []
    for step in range(20):
        batches = [backend.batches.batch_at(slot, step) for slot in range(slots)]
        loss = cross_entropy(module(torch.cat([x for x, _ in batches])), torch.cat([y for _, y in batches]))
        optimiser.zero_grad()
        loss.backward()
        optimiser.step()
        losses.append(float(loss.detach()))
    return losses


@pytest.mark.parametrize(
    ("cut", "method"), tiered_cases([("deep", {}), (1, {"u_shaped": True}), (1, {}), ("body", {})], 0, 2)
)
def test_a_cut_module_trains_with_the_same_losses_as_the_uncut_one(cut: int | str, method: dict[str, Any]):
    job = job_for(cut, **method)
    run = InlineRun(job, backend_for(job, 2), 2)
    assert run.backend.preflight() == []
    run.run()
    assert run.measured["loss"] == pytest.approx(uncut_losses(job, 2), rel=1e-9)
    assert set(run.weights()) == set(run.backend.models.initial_weights())


# -- random numbers of a module ------------------------------------------------------------


def dropout_losses(method: dict[str, Any], global_seed: int, restarts: bool = False) -> list[float]:
    """Return the losses of 20 steps. With `restarts`, the root crashes after 13 and resumes from its checkpoint."""
    job = job_for(1)
    privacy = Privacy(share_samples=method["name"] == "centralized")
    job = replace(job, method=method, model={"import": "support.modules:Dropping"}, privacy=privacy)
    run = InlineRun(job, backend_for(job, 2), 2)
    torch.manual_seed(global_seed)
    while run.finished is None:
        name, event = run.queue.popleft()
        run._perform(name, run.machines[name].step(event, 0.0))
        if restarts and len(run.measured.get("loss", [])) == 13 and run.peers[run.root].incarnation == 1:
            run.restart(run.root)
    assert not run.finished.why
    return run.measured["loss"]


@pytest.mark.parametrize(
    "method",
    tiered_cases([{"cut": 1}, {"cut": 2}, {"cut": 1, "u_shaped": True}, {"cut": 2, "backward": "frozen_front"}], 0, 1),
)
def test_dropout_is_a_function_of_seed_slot_and_step(method: dict[str, Any]):
    fcddt = {"name": "fcddt", "round_steps": 10, **method}
    once, again = dropout_losses(fcddt, 1), dropout_losses(fcddt, 2, restarts=True)
    assert once[:13] == again[:13]
    assert once[10:] == again[13:], "what is computed again after the checkpoint is the same"


def test_dropout_in_centralized_training_ignores_the_global_seed():
    central = {"name": "centralized", "round_steps": 5}
    assert dropout_losses(central, 1) == dropout_losses(central, 2)


def test_preflight_names_what_is_wrong_with_the_cut_of_a_module():
    job = job_for("tail")
    assert backend_for(job, 1).preflight() == [
        "method.cut: the model has no block 'tail'; it has stem, deep, body, head"
    ]


def test_a_worker_without_data_describes_the_blocks_to_the_coordinator():
    """What placement needs of a module whose costs only torch can tell; nodes with data need not look as well."""
    job = JobFile(
        "own",
        {"name": "fcddt", "cut": "stem"},
        {"import": "support.modules:Residual", "input_shape": list(SHAPE), "classes": 4},
        evaluation=Evaluation(where="none"),
    )
    trunk = TorchBackend(job, {}, 2, device="cpu", threads=1, allow_models=("support.modules",))
    assert trunk.blocks == ()
    assert trunk.preflight() == []
    expected = survey_cuts(build_module(trunk.models.spec, seed=job.seed).eval(), SHAPE)[0]
    assert [(block.name, block.output_shape, block.parameters, block.flops) for block in trunk.blocks] == [
        (block.name, block.output_shape, block.parameters, block.flops) for block in expected
    ]
    averaged = TorchBackend(
        JobFile("own", {"name": "fedavg"}, job.model, evaluation=job.evaluation),
        {},
        2,
        device="cpu",
        threads=1,
        allow_models=("support.modules",),
    )
    assert averaged.preflight() == []
    (all_,) = averaged.blocks
    assert (all_.parameters, all_.flops, all_.output_shape) == (
        sum(b.parameters for b in expected),
        sum(b.flops for b in expected),
        (4,),
    )
