"""TorchLearner shares the right tensors, and a round depends only on its weights, state and seed."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler, TensorDataset

from fog_learning.training.torch_learner import learner as torch_learner
from fog_learning.training.torch_learner import loaders
from foglearn import Arrays, Context, Count, Round, TorchLearner

ROWS = TensorDataset(torch.linspace(-1, 1, 160).reshape(40, 4).sin(), torch.arange(40) % 4)


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.norm = nn.BatchNorm1d(4)
        self.first, self.second = nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False)
        self.second.weight = self.first.weight
        self.register_buffer("scale", torch.tensor(2.0))
        self.register_buffer("cache", torch.zeros(1), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.cache += 1
        return self.second(self.first(self.norm(self.base(x.to(self.scale.dtype))))) * self.scale


def train(model: nn.Module, loader: Any, optimizer: Any, scheduler: Any = None) -> torch.Tensor:
    for x, y in loader:
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if scheduler is not None:
            scheduler.step()
    return loss


def learner(
    schedule: Any = None, dtype: torch.dtype = torch.float32, loader: Any = None, **options: Any
) -> TorchLearner:
    torch.manual_seed(0)
    model = Net().to(dtype)
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    options = {"train": train, "optimizer": optimizer, "scheduler": schedule and schedule(optimizer), **options}
    return TorchLearner(Context(), model, DataLoader(ROWS, 8, shuffle=True) if loader is None else loader, **options)


def run(one: TorchLearner, weights: Arrays, round: Round) -> Arrays:
    torch.manual_seed(round.number)
    return one.train(weights, round)[0]


def bits(arrays: Arrays) -> dict[str, Any]:
    return {name: (array.dtype, array.shape, array.tobytes()) for name, array in arrays.items()}


def test_trainable_tensors_and_running_statistics_are_shared_once() -> None:
    one = learner()
    statistics = {"norm.running_mean", "norm.running_var", "norm.num_batches_tracked"}
    before = bits(one.initial_weights())
    weights, metrics = one.train(one.initial_weights(), Round())
    assert (
        set(one.buffers()) == statistics and set(weights) == {"norm.weight", "norm.bias", "first.weight"} | statistics
    )
    assert all(bits(weights)[name] != before[name] for name in weights) and bits(one.initial_weights()) == before
    assert type(metrics["loss"]) is float and one.num_examples() == 40
    module = learner().module(weights)
    assert not module.training and module.second.weight is module.first.weight
    assert one.example_input().shape == (8, 4) and torch.equal(module(ROWS[:][0]), one.model.eval()(ROWS[:][0]))


def test_the_base_digest_covers_frozen_parameters_and_constant_buffers() -> None:
    trained, other_base = learner(), learner()
    run(trained, trained.initial_weights(), Round())
    other_base.model.base.bias[0] += 1
    scaled = learner().model
    scaled.scale += 1
    assert trained.base_digest() == learner().base_digest()
    assert (
        len({trained.base_digest(), other_base.base_digest(), TorchLearner(Context(), scaled, []).base_digest()}) == 3
    )
    assert TorchLearner(Context(), nn.Linear(1, 1), []).base_digest() == ""


SCHEDULES = {
    "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 15),
    "milestones": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [3, 7, 7, 12]),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=16),
    "numpy": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: np.cos(step / 20)),
    "warm-up": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer, total_iters=7), lr_scheduler.CosineAnnealingLR(optimizer, 8)], [7]
    ),
}


@pytest.mark.parametrize(
    ("name", "dtype"), [*((name, torch.float32) for name in SCHEDULES), ("cosine", torch.bfloat16)], ids=str
)
def test_kept_state_continues_in_a_new_learner_as_in_a_plain_loop(name: str, dtype: torch.dtype) -> None:
    plain = learner(SCHEDULES[name], dtype)
    weights, state = plain.initial_weights(), {"mine": np.ones(1)}
    for number in (1, 2, 3):
        weights = run(learner(SCHEDULES[name], dtype, keep_state=True), weights, Round(number, state=state))
        torch.manual_seed(number)
        train(plain.model, plain.train_loader, plain.optimizer, plain.scheduler)
    assert (
        weights["first.weight"].dtype == np.float32
        and "mine" in state
        and not any(array.dtype.hasobject for array in state.values())
    )
    assert np.array_equal(weights["first.weight"], plain.model.first.weight.detach().float().numpy())


@pytest.mark.parametrize("keep_state", [False, True])
def test_a_repeated_round_gives_the_same_bits(keep_state: bool) -> None:
    one = learner(
        SCHEDULES["cosine"],
        keep_state=keep_state,
        loader=DataLoader(ROWS, 8, shuffle=True, generator=torch.Generator()),
    )
    first = Round(1)
    weights = run(one, one.initial_weights(), first)
    inputs = bits(weights), bits(first.state)
    for array in (*weights.values(), *first.state.values()):
        array.flags.writeable = False
    once = run(one, weights, Round(2, state=dict(first.state)))
    one.model.first.weight.grad = torch.ones(4, 4)
    assert bits(run(one, weights, Round(2, state=dict(first.state)))) == bits(once)
    assert (bits(weights), bits(first.state)) == inputs and bool(first.state) == keep_state
    assert (
        bits(run(learner(SCHEDULES["cosine"], loader=one.train_loader), weights, Round(2))) == bits(once)
    ) != keep_state


def test_extras_are_kept_like_the_optimiser() -> None:
    def count(model: nn.Module, loader: Any, optimizer: Any) -> dict[str, Any]:
        counter.num_batches_tracked += 1
        return {"calls": counter.num_batches_tracked}

    counter, round = nn.BatchNorm1d(1), Round()
    one = learner(train=count, extras={"counter": counter}, keep_state=True)
    assert [one.train(one.initial_weights(), each)[1]["calls"] for each in (round, round, Round(), round)] == [
        1,
        2,
        1,
        3,
    ]


class Stream(IterableDataset):
    def __iter__(self) -> Any:
        return (ROWS[row] for row in range(40))


def test_a_dry_run_trains_on_two_batches_and_counts_the_warm_up_once(monkeypatch: pytest.MonkeyPatch) -> None:
    class Streaming(TorchLearner):
        def count_examples(self, loader: Any) -> int:
            return 40

        def train_model(self, loader: Any, round: Round) -> Any:
            assert loader.batch_size == 8
            return train(self.model, loader, torch.optim.SGD(self.model.parameters(), 0.1))

    for one in (learner(), Streaming(Context(), Net(), DataLoader(Stream(), 8))):
        # on this clock the first of the five batches takes 6 seconds, and each other takes 1
        for module in (torch_learner, loaders):
            monkeypatch.setattr(
                module, "perf_counter", lambda model=one.model: model.cache.item() + 5 * (model.cache.item() > 0)
            )
        round = Round(trial=True)
        assert run(one, one.initial_weights(), round)["norm.num_batches_tracked"] == 2 and round.fraction == 7 / 10


def test_evaluation_counts_the_samplers_examples_and_keeps_counts() -> None:
    def evaluate(model: nn.Module, loader: Any) -> dict[str, Any]:
        assert not model.training and not torch.is_grad_enabled()
        return {"rows": Count(sum(len(y) for _, y in loader)), "bias": model.norm.bias.mean()}

    one = learner(evaluate=evaluate, test_loader=DataLoader(ROWS, 8, sampler=SubsetRandomSampler(range(10))))
    examples, metrics = one.evaluate(one.initial_weights() | {"norm.bias": np.full(4, 3, np.float32)})
    assert (examples, metrics) == (10, {"rows": 10, "bias": 3}) and isinstance(metrics["rows"], Count)
    assert learner(test_loader=DataLoader([])).evaluate(one.initial_weights()) == (0, {})


def test_a_result_loads_without_the_data() -> None:
    one = learner(loader=lambda: Context().data("absent"), example_input=torch.zeros(2, 4))
    assert one.module(one.initial_weights())(one.example_input()).shape == (2, 4) and one.base_digest()


def test_a_buffer_that_training_changes_must_be_shared() -> None:
    def rescale(model: nn.Module, loader: Any, optimizer: Any) -> None:
        model.scale = model.scale * 2

    with pytest.raises(ValueError, match=r"changed the buffer scale.*statistics="):
        (one := learner(train=rescale)).train(one.initial_weights(), Round())
    one = learner(train=rescale, statistics=["scale", "norm.*"])
    assert [run(one, one.initial_weights(), Round())["scale"] for _ in range(2)] == [4, 4]


def test_misuse_of_torch_learner_raises_an_error_that_names_the_mistake() -> None:
    one, weights = learner(), learner().initial_weights()
    unfrozen = learner()
    unfrozen.model.base.requires_grad_(True)
    odd = learner(lambda optimizer: lr_scheduler.StepLR(optimizer, 1), keep_state=True)
    odd.scheduler.hook = print
    for call, text in (
        (lambda: TorchLearner(Context(), nn.ReLU(), []), "nothing to train"),
        (lambda: learner(statistics=["nrom.*"]), r"'nrom\.\*' matches no buffer; the model has scale"),
        (lambda: learner(train=None).train(weights, Round()), "pass train=FUNCTION"),
        (lambda: one.evaluate(weights), "no test_loader"),
        (lambda: learner(test_loader=one.train_loader).evaluate(weights), "pass evaluate=FUNCTION"),
        (lambda: learner(test_loader=one.train_loader, evaluate=lambda *_: 0.5).evaluate(weights), "returned a float"),
        (lambda: learner(loader=DataLoader(Stream())).num_examples(), "count_examples"),
        (lambda: one.module(weights | {"more": np.ones(1)}), "only one of the two has more"),
        (lambda: one.module(weights | {"norm.bias": np.ones(1)}), r"norm\.bias has shape \(1,\)"),
        (lambda: unfrozen.train(weights, Round()), r"base\.weight was frozen"),
        (lambda: odd.train(weights, Round()), r"cannot keep scheduler\.hook"),
    ):
        with pytest.raises((ValueError, TypeError, NotImplementedError), match=text):
            call()


@pytest.mark.parametrize(
    "loader",
    [
        DataLoader(ROWS, sampler=torch.utils.data.BatchSampler(range(40), 16, drop_last=False), batch_size=None),
        [ROWS[:16], ROWS[16:]],
        [{"x": ROWS[:][0]}],
        DataLoader([ROWS[:1], ROWS[1:30], ROWS[30:]], batch_size=None, shuffle=True),
        DataLoader([{"x": ROWS[:20][0], "texts": ["a"] * 20, "file": "a.pt"}] * 2, batch_size=None),
        DataLoader(ROWS, sampler=[list(range(30)), list(range(30, 40))], batch_size=None),
    ],
)
def test_num_examples_counts_rows_and_not_batches(loader: Any):
    assert TorchLearner(Context(), Net(), loader).num_examples() == 40


def rows_of_batches(loader: Any, rounds: range, share: float, model: nn.Module) -> list[list[int]]:
    seen: list[list[int]] = []
    one = TorchLearner(Context(), model, loader, train=lambda _, batches: seen.extend(x.tolist() for x in batches))
    for number in rounds:
        one.train(one.initial_weights(), Round(number, batch_share=share))
    assert one.num_examples() == 64
    return seen


@pytest.mark.parametrize(("model", "rows"), [(nn.Linear(1, 1), 4), (nn.BatchNorm1d(1), 8)])
def test_a_share_thins_each_batch_and_the_rounds_come_to_all_rows(model: nn.Module, rows: int) -> None:
    loader = DataLoader(range(64), 16)
    seen = rows_of_batches(loader, range(1, 5), 0.25, model)
    assert [len(batch) for batch in seen] == [rows] * 16
    assert {row for batch in seen for row in batch} == set(range(64))
    assert [len(batch) for batch in loader] == [16] * 4


def test_the_batches_of_a_batch_sampler_stay_whole() -> None:
    loader = DataLoader(range(64), batch_sampler=[range(32), range(32, 64)])
    assert [len(batch) for batch in rows_of_batches(loader, range(1, 2), 0.25, nn.Linear(1, 1))] == [32, 32]
    assert learner(loader=loader).min_batch_share() == 1 > learner(loader=DataLoader(ROWS, 20)).min_batch_share()


def test_code_that_relies_on_its_batch_size_trains_on_full_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    def rigid(model: nn.Module, loader: Any, optimizer: Any) -> torch.Tensor:
        return train(model, ((x.view(20, 4), y) for x, y in loader), optimizer)

    warnings: list[str] = []
    monkeypatch.setattr(torch_learner, "warn", warnings.append)
    one = learner(loader=DataLoader(ROWS, 20), train=rigid)
    assert bits(run(one, one.initial_weights(), Round(batch_share=0.5))) == bits(
        run(one, one.initial_weights(), Round())
    )
    assert len(warnings) == 1 and "trains on full ones" in warnings[0]
