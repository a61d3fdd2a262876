"""`local_steps: auto`."""

import pytest

from fog_common.errors import ConfigError
from fog_learning.job.sections import Budgets
from fog_learning.protocols.rounds.local_steps import HORIZON_SCALE, StepChooser
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from support.mobility import run_to_finish

JOB = {
    "name": "a",
    "method": {"name": "fedavg", "local_steps": "auto"},
    "model": {"name": "mlp", "hidden": [8]},
    "train": {"rounds": 2},
}
TREE = {"method": {"name": "fog", "local_steps": "auto"}, "topology": {"layers": [{"size": 2}]}}
CODED = {"compression": {"up": {"topk": 0.1}}}


def chosen(exchange_s=1.0, loss=1.0, training_s=10.0, budgets=Budgets(), **fields):
    chooser = StepChooser(budgets, **fields)
    assert chooser.close_round(
        {"loss": loss, "start_loss": 1.0, "training_s": training_s}, 10.0 + exchange_s, 20.0, 2
    ) == {"local_steps": 10}
    return chooser.steps


def test_slow_links_lengthen_a_round_and_drifting_nodes_shorten_it():
    assert [chosen(), chosen(exchange_s=16), chosen(loss=0.25)] == [
        round(factor * HORIZON_SCALE**0.5) for factor in (1, 4, 0.125)
    ]
    assert (chosen(exchange_s=1e9), chosen(training_s=1e30), chosen(training_s=0.0), chosen(loss=-3.0)) == (
        1000,
        1,
        10,
        1,
    )


def test_a_round_fits_the_deadline_and_what_is_left_of_a_budget():
    assert chosen(deadline_s=10.0) == 7 and chosen(budgets=Budgets(time_s=30.0)) == 4
    radio = {"power": (1.0, 1.0, 1e-6), "model_bytes": 3_500_000}
    assert chosen(**radio) == chosen() and chosen(budgets=Budgets(joules=1e6), **radio) == round(2 * HORIZON_SCALE**0.5)
    assert chosen(budgets=Budgets(joules=128.0), **radio) == chosen(budgets=Budgets(node_joules=64.0), **radio) == 5


@pytest.mark.parametrize("sections", [{}, CODED, TREE, TREE | CODED])
def test_all_trainers_take_the_steps_that_the_history_names(sections):
    taken = set()

    def backend(*arguments):
        made, costs = torch_backend(*arguments)
        run = made.run
        made.run = lambda op, task, inputs, numbers: (
            (op == "train" and taken.add((numbers["round"], numbers["steps"]))) or run(op, task, inputs, numbers)
        )
        return made, costs

    history = run_to_finish(Simulation(4, PRESETS["wifi"], backend), JOB | sections)["history"]
    assert taken == {(record["round"], record["local_steps"]) for record in history} and history[1]["local_steps"] > 50
    assert not {"training_s", "start_loss"} & history[1].keys()


def test_a_restarted_server_goes_on_with_its_measurements(monkeypatch):
    monkeypatch.setattr("fog_learning.protocols.rounds.local_steps.MAX_STEPS", 100)
    world = Simulation(2, PRESETS["lte"], torch_backend)
    world.submit(JOB | {"train": {"rounds": 10}})
    world.inject(Schedule([Fault(2.0, "kill_worker", "cloud-1")]))
    assert all(record["local_steps"] > 50 for record in run_to_finish(world, "a")["history"][1:])
    assert any("server restarts" in line.text for line in world.coordinator.core.job_table["a"].log.lines)


@pytest.mark.parametrize(
    "sections",
    [
        {"rounds": {"mode": "async", "buffer": 2}},
        {"privacy": {"dp": {"epsilon": 3}}},
        {"privacy": {"secure_aggregation": True}},
        {"method": {"name": "ditto", "local_steps": "auto"}, "evaluation": {"where": "federated"}},
    ],
)
def test_automatic_local_steps_are_refused_with_incompatible_settings(sections):
    with pytest.raises(ConfigError, match="give a number"):
        job_from(JOB | sections)
