"""The checklists of CONTRIBUTING.md and the guide to a new method name files that exist and tables that hold all there
is.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import get_args

import numpy as np
import pytest

from fog_agent.shared.source_config import SourceConfig
from fog_common.energy.sensors import SENSORS
from fog_common.runtime.machine import Peer
from fog_common.telemetry.metrics import METRICS
from fog_common.wire import topics
from fog_common.wire.api.requests import API_REQUESTS, ApiRequest
from fog_common.wire.control import messages
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.sources import SOURCE_KINDS, SourceKind
from fog_learning import data
from fog_learning.core.op import resolve_function
from fog_learning.core.registry import METHODS
from fog_learning.data import loading
from fog_learning.data.array_files import idx, npz
from fog_learning.data.images import folders as images
from fog_learning.data.tables import dataset
from fog_learning.job.model_traits import TRAITS, ModelTraits, traits_of
from fog_learning.job.objectives import OBJECTIVES
from fog_learning.job.sections import JobFile
from fog_learning.models import MODELS, NON_ZOO_MODELS
from fog_learning.protocols.star.trainer import Trainer, TrainerOps
from fog_learning.training.backends.sums import SUMS_MODELS
from fog_learning.validation.job_reader import resolve_method
from foglearn.fleet.mosquitto import access_list
from support.extension import install_method
from support.source import product_modules

ROOT = Path(__file__).parents[3]
TEXT = (ROOT / "CONTRIBUTING.md").read_text()
GUIDE = (ROOT / "docs/how-to/write-a-method.md").read_text()
LISTS = re.findall(r"^## Add (.+)\n", TEXT, re.MULTILINE)


def test_every_checklist_lists_its_files():
    assert LISTS == [
        "a feature",
        "a method",
        "a model",
        "a source",
        "a message",
        "a metric",
        "an energy sensor",
        "a command",
        "a placement objective",
        "a data format",
    ]
    assert TEXT.count("\nFiles: ") == len(LISTS)


def test_method_folders_are_registered_and_the_guide_lists_those_with_only_a_descriptor():
    folders = [path.parent for path in (ROOT / "learning/fog_learning/methods").glob("*/method.py")]
    assert folders and {folder.name for folder in folders} <= set(METHODS)
    bare = {folder.name for folder in folders if {path.stem for path in folder.glob("*.py")} == {"__init__", "method"}}
    rows = GUIDE.partition("| Methods | Protocol |")[2].splitlines()
    assert (
        bare
        <= {name for row in rows if row.startswith("| `") for name in re.findall(r"`(\w+)`", row.split("|")[1])}
        <= set(METHODS)
    )


def test_the_plug_in_of_the_guide_is_loaded_and_builds_its_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (module := tmp_path / "clipavg.py").write_text(GUIDE.split("```python\n")[1].partition("```")[0])
    install_method(tmp_path / "site", monkeypatch, "clipavg", module, "METHOD")
    job = JobFile(name="x", method={"name": "clipavg", "limit": 0.02}, model={"name": "mlp"})
    with METHODS.allow_temporarily(["clipavg"]):
        method, plan = resolve_method(job)
    server, trainer = (
        method.build(job, plan, Peer(role.name, role.name, 0, "node-1", "lab", "edge")) for role in method.roles
    )
    assert isinstance(server, method.role("server").machine)
    assert isinstance(trainer, Trainer) and trainer.ops == TrainerOps("train_clipped", numbers={"limit": 0.02})
    assert callable(resolve_function(method.op("train_clipped").function))


def test_every_message_is_a_registered_tagged_struct_and_every_topic_has_an_acl_rule():
    for method in METHODS.values():
        apart = product_modules().get(f"fog_learning.methods.{method.name}.messages")
        tagged = (
            [
                node.name
                for node in apart.tree.body
                if isinstance(node, ast.ClassDef) and any(key.arg == "tag" for key in node.keywords)
            ]
            if apart
            else []
        )
        assert set(tagged) <= {kind.__name__ for kind in method.messages}
    for kind in (
        *get_args(messages.ControlMessage),
        *(kind for method in METHODS.values() for kind in method.messages),
    ):
        assert (
            kind.__struct_config__.frozen
            and kind.__struct_config__.tag
            and not kind.__struct_config__.forbid_unknown_fields
        )
    rules = access_list("lab", ["ada"])
    for topic in [each for each in vars(topics).values() if isinstance(each, topics.Topic)]:
        assert topic.template.count("/") <= 7
        assert topic.template.split("/")[3] in {
            line.split("/")[3] for line in rules.splitlines() if topics.PREFIX in line
        }


def test_every_metric_appears_on_a_dashboard():
    dashboards = "".join(path.read_text() for path in (ROOT / "deploy/grafana/dashboards").glob("*.json"))
    assert [metric.name for metric in METRICS if metric.name not in dashboards] == []


def test_a_data_format_is_added_by_registering_its_reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    shipped = {
        value
        for module in (idx, images, npz, dataset)
        for name, value in vars(module).items()
        if name.startswith("load_")
    }
    assert shipped == set(loading._READERS)

    def load_text(name: str, path: Path, columns: data.LoadOptions) -> data.Dataset | None:
        if not (rows := path / "rows.mine").is_file():
            return None
        x, y = np.array([[float(row)] for row in rows.read_text().split()], dtype=np.float32), np.array([0, 1])
        return data.Dataset(name, x, y, x, y, 2, Scale((0.0,), (1.0,)))

    (tmp_path / "rows.mine").write_text("1.5 2.5")
    with pytest.raises(data.DataError, match="holds no"):
        loading.load_dataset("mine", {"mine": str(tmp_path)}, {})
    monkeypatch.setattr(loading, "_READERS", (*loading._READERS, load_text))
    assert loading.load_dataset("mine", {"mine": str(tmp_path)}, {}).train_x.tolist() == [[1.5], [2.5]]


def test_every_sensor_is_registered_under_the_name_of_its_module():
    assert [sensor.__module__ for sensor in SENSORS.values()] == [f"fog_common.energy.{name}" for name in SENSORS]


def test_every_placement_objective_is_documented():
    page = (ROOT / "docs/design/placement.md").read_text()
    assert f"# {' | '.join(OBJECTIVES)}\n" in page or all(f"`{name}`" in page for name in OBJECTIVES)


def test_every_api_request_is_registered_under_its_command():
    assert [each for each in ApiRequest.__subclasses__() if API_REQUESTS.get(each.command) is not each] == []


def test_every_model_with_traits_exists_and_each_one_from_sums_can_be_fitted():
    assert TRAITS.keys() <= MODELS.keys() | NON_ZOO_MODELS.keys()
    assert {
        name for name, traits in TRAITS.items() if traits.is_from_sums and not traits.learns_machines
    } == SUMS_MODELS.keys()
    assert traits_of("mlp") == traits_of(None) == traits_of(["ridge"]) == ModelTraits()


def test_every_kind_of_source_has_traits_and_a_key():
    assert tuple(SOURCE_KINDS) == get_args(SourceKind)
    assert SOURCE_KINDS.keys() <= set(SourceConfig.__struct_fields__)
