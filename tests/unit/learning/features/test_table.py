"""The table of features is complete, and agrees with the job file's schema and with the methods."""

from __future__ import annotations

from importlib import import_module
from pkgutil import iter_modules

import pytest
from msgspec import inspect
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning import features
from fog_learning.core.method import Method
from fog_learning.core.registry import METHODS
from fog_learning.features.feature import DEFAULT_JOB, Conflict, Feature, run_validation_step
from fog_learning.features.table import FEATURES, FEATURES_BY_NAME
from fog_learning.job.pretrained import Pretrained
from fog_learning.job.sections import JobFile, Stragglers
from fog_learning.job.sums import RidgeParameters
from fog_learning.models.exits import EXIT_KEYS


def members(types: list[inspect.Type]) -> list[inspect.Type]:
    return [member for each in types for member in (each.types if isinstance(each, inspect.UnionType) else [each])]


def can_be_written(setting: str) -> bool:
    key, _, word = setting.partition(": ")
    section, _, inner = key.partition(".")
    if section == "method" and inner:
        return inner == "name" or any(inner in method.plan.__struct_fields__ for method in METHODS.values())
    if section == "model" and inner:
        own_keys = (*Pretrained.__struct_fields__, *RidgeParameters.__struct_fields__)
        return inner in ("name", "input_shape", "classes", "weights", *EXIT_KEYS, *own_keys)
    types = [inspect.type_info(JobFile)]
    for name in key.split("."):
        structs = [each for each in types if isinstance(each, inspect.StructType)]
        found = [field.type for struct in structs for field in struct.fields if field.encode_name == name]
        types = members([each.type if isinstance(each, inspect.Metadata) else each for each in found])
    words = [value for each in types if isinstance(each, inspect.LiteralType) for value in each.values]
    return bool(types) and (not word or not words or word in words)


def test_every_setting_in_the_table_can_be_written_in_a_job() -> None:
    settings = {feature.key for feature in FEATURES} | {
        conflict.setting for feature in FEATURES for conflict in feature.conflicts
    }
    assert [setting for setting in sorted(settings) if not can_be_written(setting)] == []
    assert not any(map(can_be_written, ("stragglers.late: keep", "privacy.dp.units", "method.steps")))


def test_every_feature_of_a_module_is_in_the_table() -> None:
    modules = [import_module(f"{features.__name__}.{each.name}") for each in iter_modules(features.__path__)]
    defined = [value for module in modules for value in vars(module).values() if isinstance(value, Feature)]
    assert {id(feature) for feature in defined} == {id(feature) for feature in FEATURES}


def test_methods_refuse_only_features_of_the_table() -> None:
    assert {name for method in METHODS.values() for name in method.refuses} <= FEATURES_BY_NAME.keys()


@pytest.mark.parametrize(
    ("flag", "names"),
    [
        ("learners", "fedavg fog gossip"),
        ("strategies", "ditto fedavg fedper fog network_aware per_fedavg"),
        ("side_heads", "centralized fedavg fog gossip network_aware"),
        ("autoencoders", "centralized fedavg fog gossip"),
        ("contacts", "fog gossip network_aware"),
    ],
)
def test_support_is_inferred_from_the_descriptor(flag: str, names: str) -> None:
    assert [name for name, method in METHODS.items() if getattr(method, flag)] == names.split()
    assert [name for name, method in METHODS.items() if getattr(method.with_inferred_support(), flag)] == names.split()


def test_a_plug_in_with_its_own_training_op_is_not_taken_to_add_noise() -> None:
    ours = METHODS["fedavg"]
    clipped = replace(ours.op("train"), name="train_clipped", function="clipavg:train_clipped")
    assert not replace(ours, ops=(*ours.ops, clipped)).with_inferred_support().learners


def test_a_plug_in_with_the_ops_of_fedavg_supports_only_what_it_declares() -> None:
    ours = METHODS["fedavg"]
    theirs = Method(
        "theirs",
        "",
        "",
        ours.plan,
        ours.roles,
        ours.messages,
        ours.ops,
        ours.root,
        ours.build,
        headline=ours.headline,
        side_heads=True,
    )
    assert (theirs.learners, theirs.strategies, theirs.autoencoders, theirs.side_heads) == (False, False, False, True)


@pytest.mark.parametrize(
    ("family", "others"), [(None, []), ("one", ["stragglers.late: this does not go with seed, because second"])]
)
def test_all_conflicts_of_a_feature_are_reported_only_with_an_error_group(
    family: str | None, others: list[str]
) -> None:
    rules = (
        Conflict("rounds", "absent"),
        Conflict("method.name", "of $method"),
        Conflict("stragglers.late: accept", "second"),
    )
    step = (Feature("seed", "Seeds", rules, error_group=family),)
    job = replace(DEFAULT_JOB, method={"name": "mine"}, stragglers=Stragglers(late="accept"))
    assert run_validation_step(job, step) is job
    with pytest.raises(ConfigError, match=r"^method.name: this does not go with seed, because of mine$") as error:
        run_validation_step(replace(job, seed=1), step)
    assert [str(other) for other in error.value.others] == others
