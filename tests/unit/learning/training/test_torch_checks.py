"""TorchLearner checks that model, optimiser and loader fit together, and its dry run accepts any code that works on the
real loader.
"""

import copy
import random
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD, lr_scheduler
from torch.utils.data import BatchSampler, DataLoader, SubsetRandomSampler, TensorDataset

from fog_common.errors import ConfigError
from fog_learning.training.job_warnings import take_warnings
from foglearn import Context, Round, TorchLearner

X = torch.linspace(-3, 3, 400).reshape(100, 4).sin()
ROWS = TensorDataset(X, (X[:, 0] > 0).long())


@pytest.fixture(autouse=True)
def without_earlier_warnings():
    take_warnings()


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2))


def learner(model=None, loader=None, **options):
    model = network() if model is None else model
    loop = {} if "train" in options else {"loss": nn.CrossEntropyLoss()}
    options = {"optimizer": SGD(model.parameters(), 0.1), **loop, **options}
    return TorchLearner(Context(), model, DataLoader(ROWS, 5) if loader is None else loader, **options)


def trained(one, round=None):
    return one.train(one.initial_weights(), round or Round(total=3))


def step(model, optimizer, batch):
    optimizer.zero_grad()
    (loss := nn.functional.cross_entropy(model(batch[0]), batch[1])).backward()
    optimizer.step()
    return loss.item()


class CentreLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.centres = nn.Parameter(torch.eye(2))

    def forward(self, features, labels):
        return nn.functional.cross_entropy(features @ self.centres, labels)


def test_parameters_of_the_loss_are_refused_unless_they_are_kept_on_the_node():
    model, loss = network(), CentreLoss()
    options = {"loss": loss, "optimizer": SGD([*model.parameters(), *loss.parameters()], 0.1)}
    one = learner(model, **options)
    with pytest.raises(ConfigError, match=r"not the model's \(shapes \(2, 2\)\).*attribute of the model.*extras="):
        trained(one)
    assert one.module(one.initial_weights()) is model  # a result of such code still loads
    trained(learner(model, **options, extras={"loss": loss}, keep_state=True), round := Round())
    assert not torch.equal(loss.centres, torch.eye(2))
    assert any(np.array_equal(array, loss.centres.detach()) for array in round.state.values())


def test_an_optimiser_from_before_the_head_was_replaced_is_refused():
    model = network()
    optimizer = SGD(model.parameters(), 0.1)
    model[1] = nn.Linear(3, 5)
    with pytest.raises(ConfigError, match=r"lacks 1\.weight, 1\.bias; build the optimiser after"):
        trained(learner(model, optimizer=optimizer))


def test_an_optimiser_of_a_copy_is_refused():
    with pytest.raises(ConfigError, match="copied the model"):
        trained(learner(model := network(), optimizer=SGD(copy.deepcopy(model).parameters(), 0.1)))


def test_parameters_that_nothing_trains_are_named():
    trained(learner(model := network(), optimizer=SGD(model[1].parameters(), 0.1)))
    assert [text.partition(",")[0] for text in take_warnings()] == ["the optimiser lacks 0.weight"]


def test_a_head_that_the_loops_own_optimiser_lacks_is_named():
    def train(model, loader):
        step(model, SGD(model[0].parameters(), 0.1), next(iter(loader)))

    trained(learner(optimizer=None, train=train))
    assert [text.partition(" got")[0] for text in take_warnings()] == ["1.weight, 1.bias"]


def test_a_trained_extra_keeps_what_it_has_learned():
    def centres_after_two_rounds(**options):
        model, loss, state = network(), CentreLoss(), {}
        optimizer = SGD([*model.parameters(), *loss.parameters()], 0.1)
        one = learner(model, loss=loss, optimizer=optimizer, extras={"loss": loss}, **options)
        for _ in range(2):
            trained(one, Round(total=3, state=state))
        return loss.centres.tolist()

    assert centres_after_two_rounds() == centres_after_two_rounds(keep_state=True)
    assert centres_after_two_rounds() != centres_after_two_rounds(keep_state=False)


@pytest.mark.parametrize(
    ("make", "steps", "steps_in_all"),
    [
        (partial(lr_scheduler.StepLR, step_size=1), None, 3),  # the built-in loop
        (partial(lr_scheduler.StepLR, step_size=1), 1, 3),
        (partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=60), 20, 60),
        (partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=20), 20, 20),
        (partial(lr_scheduler.CosineAnnealingLR, T_max=60), 20, 60),
        (partial(lr_scheduler.CosineAnnealingLR, T_max=20), 20, 20),
    ],
)
def test_a_schedule_goes_on_in_the_next_round_unless_it_is_made_for_one(make, steps, steps_in_all):
    def train(model, loader, optimizer, scheduler):
        for batch in list(loader)[:steps]:
            step(model, optimizer, batch)
            scheduler.step()

    state = {}
    for _ in range(3):  # a new instance each time, as after a crash
        scheduler = make(optimizer := SGD((model := network()).parameters(), 0.1))
        one = learner(model, optimizer=optimizer, scheduler=scheduler, **({"train": train} if steps else {}))
        trained(one, Round(total=3, state=state))
    assert scheduler.last_epoch == steps_in_all and take_warnings() == []


def test_examples_in_object_detection_batches_are_counted_by_image():
    assert learner(loader=[([torch.zeros(3, 8, 8)] * 16, [{"boxes": X}] * 16)] * 5).num_examples() == 80


def test_a_second_optimiser_of_the_users_own_is_no_reason_to_warn():
    def train(model, loader, optimizer):
        step(model, SGD(model[0].parameters(), 0.1), next(iter(loader)))

    trained(learner(model := network(), optimizer=SGD(model[1].parameters(), 0.1), train=train))
    assert take_warnings() == []


def test_a_loader_without_a_batch_is_refused():
    with pytest.raises(ConfigError, match=r"no batch of its 100 examples.*drop_last=False"):
        trained(learner(loader=DataLoader(ROWS, 128, drop_last=True)))


class Buckets:
    def __iter__(self):
        return iter([range(7), range(7, 30)])


@pytest.mark.parametrize(
    "batches",
    [BatchSampler(SubsetRandomSampler(range(30)), 20, False), Buckets(), [range(10), range(10, 30)]],
    ids=type,
)
def test_the_rows_that_a_batch_sampler_chooses_are_counted(batches):
    assert learner(loader=DataLoader(ROWS, batch_sampler=batches)).num_examples() == 30


def test_a_batch_sampler_that_counting_would_use_up_is_refused():
    with pytest.raises(TypeError, match="cannot count the examples"):
        learner(loader=DataLoader(ROWS, batch_sampler=iter(Buckets()))).num_examples()


class Part:
    """Gives a tenth of its data set."""

    dataset = ROWS

    def __len__(self):
        return 5

    def __iter__(self):
        return (ROWS[at : at + 2] for at in range(0, 10, 2))


@pytest.mark.parametrize(
    ("loader", "message"),
    [
        (Part(), "100 examples are counted"),
        (DataLoader([ROWS[at : at + 10] for at in range(0, 100, 10)], batch_size=None), None),
        (DataLoader(ROWS, 33), None),
        ([ROWS[:1], ROWS[1:2], ROWS[2:]], None),
    ],
)
def test_a_count_that_the_batches_contradict_is_reported(loader, message):
    trained(learner(loader=loader), Round(trial=True))
    assert [text.partition(",")[0] for text in take_warnings()] == ([message] if message else [])


def progress_line(model, loader, optimizer):
    return [step(model, optimizer, batch) for at, batch in enumerate(loader) if at % (len(loader) // 10) == 0][-1]


def by_index(model, batches, optimizer):
    return sum(step(model, optimizer, batches[at]) for at in range(len(batches)))


def by_next(model, loader, optimizer):
    batches = iter(loader)
    return sum(step(model, optimizer, next(batches)) for _ in range(len(loader)))


def shuffled(model, batches, optimizer):
    random.shuffle(batches)
    return step(model, optimizer, batches[0])


def every_tenth(model, loader, optimizer):
    return [step(model, optimizer, batch) for batch in loader][9::10][-1]


def accumulating(model, loader, optimizer):
    return torch.tensor(
        [step(model, optimizer, batch) for at, batch in enumerate(loader, 1) if at % 4 == 0 or at == len(loader)]
    ).mean()


@pytest.mark.parametrize("train", [accumulating, progress_line, by_index, by_next, shuffled, every_tenth])
def test_code_that_works_on_its_loader_passes_the_dry_run(train):
    _, metrics = trained(learner(loader=list(DataLoader(ROWS, 5)), train=train), Round(trial=True))
    assert metrics["loss"] > 0


def test_the_dry_run_reports_an_error_that_the_real_loader_gives_too():
    with pytest.raises(IndexError, match="20 batches"):
        trained(learner(train=lambda model, loader, optimizer: _fail(len([*loader]))), Round(trial=True))


def _fail(batches):
    raise IndexError(f"{batches} batches")


def test_a_dry_run_leaves_no_trace_in_a_global_model_and_optimiser():
    def parts():
        optimizer = SGD((model := network()).parameters(), 0.1, momentum=0.9)
        return {"model": model, "optimizer": optimizer, "scheduler": lr_scheduler.StepLR(optimizer, 1)}

    used = parts()
    trained(learner(**used), Round(trial=True))
    assert trained(learner(**used))[0]["0.weight"].tolist() == trained(learner(**parts()))[0]["0.weight"].tolist()


def scheduled(make, **options):
    optimizer = SGD((model := network()).parameters(), 0.1)
    return learner(model, optimizer=optimizer, scheduler=make(optimizer), **options)


def test_the_loop_gives_a_plateau_scheduler_the_mean_loss():
    one, state = scheduled(lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer, patience=0), keep_state=True), {}
    losses = [
        trained(one, Round(number, 2, state=state))[1]["loss"] for number in (1, 2)
    ]  # from the same weights, so no better
    assert one.scheduler.best == losses[0]
    assert one.optimizer.param_groups[0]["lr"] == pytest.approx(0.01)
    assert take_warnings() == []


def test_the_loop_gives_an_optimiser_its_closure():
    one = learner(
        model := network(), DataLoader(ROWS, 100), optimizer=torch.optim.LBFGS(model.parameters(), 0.5, max_iter=5)
    )
    weights, first = trained(one)
    assert one.train(weights, Round())[1]["loss"] < first["loss"] / 2


def test_a_scheduler_that_the_loop_cannot_step_is_refused():
    with pytest.raises(ConfigError, match=r"ReduceLROnPlateau needs `metrics`.*pass train="):
        trained(scheduled(lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer, "max")))
    with pytest.raises(ConfigError, match=r"privacy\.dp: the scheduler ReduceLROnPlateau"):
        scheduled(lr_scheduler.ReduceLROnPlateau)._check_setup(private=True)


@pytest.mark.parametrize(
    ("make", "keep_state", "message"),
    [
        (lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=60), True, "made for 60 steps"),
        (
            lambda optimizer: lr_scheduler.StepLR(SGD(network().parameters(), 0.1), 1),
            True,
            "has no parameter of the model",
        ),
    ],
)
@pytest.mark.filterwarnings("ignore:Detected call of")
def test_a_scheduler_that_cannot_work_as_intended_gets_a_warning(make, keep_state, message):
    trained(scheduled(make, keep_state=keep_state))
    assert [message in text for text in take_warnings()] == [True]


@pytest.mark.parametrize(("example", "warned"), [(None, True), (torch.zeros(2, 2), False)])
def test_a_loop_that_resamples_a_declared_sound_needs_an_example(example, warned):
    def train(model, loader, optimizer):
        return sum(step(model, optimizer, (x[:, ::2], y)) for x, y in loader)

    trained(learner(nn.Linear(2, 2), train=train, sound={"rate": 8000}, example_input=example), Round(trial=True))
    assert ["shape (4,), but your loop gives the model (2,)" in text for text in take_warnings()] == [True] * warned


def test_ready_batches_are_read_once_and_without_using_random_numbers():
    read = []
    loader = DataLoader([ROWS[:1], ROWS[1:]], batch_size=None, collate_fn=lambda batch: read.append(batch) or batch)
    subject, state = learner(loader=loader), torch.get_rng_state()
    assert (subject.num_examples(), subject.num_examples(), len(read)) == (100, 100, 2)
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize(
    "items", [[(torch.zeros(4), 1)] * 7, [(torch.zeros(4), torch.zeros(2))] * 7, torch.zeros(7, 4)]
)
def test_items_without_a_batch_axis_count_as_one_example_each_with_a_warning(items):
    assert learner(loader=DataLoader(items, batch_size=None)).num_examples() == 7
    assert ["is counted as one example" in text for text in take_warnings()] == [True]
