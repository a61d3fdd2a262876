"""What the simulator cannot run is refused before anything large is built."""

import pytest

import foglearn
from fog_common.errors import ConfigError
from fog_learning.validation.job_reader import job_from
from fog_sim.shape import Group, flat_fleet, nodes_of_groups, shape_for

JOB = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": {"name": "digits"}}
LEVELS = [{"level": "chunk"}, {"level": "message"}, {"local": True}]


@pytest.mark.parametrize("options", LEVELS, ids=str)
def test_a_topology_of_too_many_nodes_is_refused_with_the_limit(tmp_path, options):
    (tmp_path / "many.yaml").write_text("groups: [{tier: edge, sites: 100000, per_site: 100000}]")
    with pytest.raises(ConfigError, match="10000000000 nodes are too many to simulate; use at most 10000"):
        foglearn.simulate(JOB, topology=tmp_path / "many.yaml", **options)


def test_the_limit_holds_for_every_way_to_give_the_nodes():
    assert len(nodes_of_groups([Group("edge", 100, 100)])) == 10_000
    tree = job_from(JOB | {"method": {"name": "fog"}, "topology": {"layers": [{"on": "edge"}]}})
    for build in (
        lambda: nodes_of_groups([Group("thing", 100, 100), Group("edge", ["hall"])]),
        lambda: flat_fleet(10**10),
        lambda: shape_for(tree, 10**10),
        lambda: foglearn.simulate(JOB, 10**10),
    ):
        with pytest.raises(ConfigError, match=r"\b10000\b"):
            build()


@pytest.mark.parametrize("options", LEVELS, ids=str)
def test_a_model_that_fits_no_node_is_refused_with_its_memory(options):
    with pytest.raises(ConfigError, match=r"trainer needs about \d+ MB, .* has 4295 MB; cut it with `method: "):
        foglearn.simulate(JOB, changes={"model.hidden": [45_000, 45_000]}, **options)


def test_a_job_whose_nodes_are_not_simulated_is_refused():
    with pytest.raises(ConfigError, match="of tier fog; change --nodes or --topology"):
        foglearn.simulate(JOB, changes={"nodes.select.tier": ["fog"]})
