"""The client fills in what a job file leaves to the nodes, and changes nothing that the file states."""

import json
from pathlib import Path

import msgspec
import numpy as np
import pytest
from PIL import Image

import foglearn
from fog_common.errors import ConfigError
from fog_common.identity.authority import CertificateAuthority
from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.requests import ReadDataStats, StartLoop
from fog_common.wire.data.data_stats import DatasetSummary
from foglearn import submission
from foglearn.job_completion import JobCompleter
from foglearn.jobfile import checked_spec, document_of
from foglearn.long_work import listening
from foglearn.loops import read_loop, submit_loop
from support.announcing_fleet import AnnouncingFleet
from support.box_photos import draw_photos, write_box_photos
from support.cli import run
from support.data_stats import write_table

STATES = ("idle", "jam", "run")
NEEDS_UPGRADE = {"exclusion_reason": "it needs an upgrade"}
WINDOWS = {"windows": {"length": 30}}


def table(file: Path, seed: int, states=STATES, label="label", **more_columns) -> Path:
    rng = np.random.default_rng(seed)
    labels = np.repeat(np.resize(states, 24), 60)
    columns = {"current": rng.normal(size=1440).round(3), "heat": rng.normal(size=1440).round(3), label: labels}
    return write_table(file, columns | more_columns)


def photos(folder: Path, seed: int, size=(20, 20), mode="RGB", classes=("bent", "good")) -> Path:
    rng = np.random.default_rng(seed)
    for name in classes:
        (folder / name).mkdir(parents=True)
        for number in range(3):
            pixels = rng.integers(0, 255, (*size, 3), np.uint8)
            Image.fromarray(pixels).convert(mode).save(folder / name / f"{number}.jpg")
    return folder


def fleet_of(*paths: Path, **options) -> AnnouncingFleet:
    return AnnouncingFleet({f"pi-{number}": {"pump": path} for number, path in enumerate(paths, 1)}, **options)


@pytest.fixture
def fleet(tmp_path) -> AnnouncingFleet:
    return fleet_of(table(tmp_path / "1.csv", 1), table(tmp_path / "2.csv", 2))


def job(model="ridge", data=(), **sections) -> dict:
    model = {"name": model} if isinstance(model, str) else model
    return {"method": {"name": "fedavg"}, "model": model, "data": {"name": "pump", **dict(data)}, **sections}


def complete(fleet, *arguments, notes=None, **sections) -> tuple:
    """Return the job's `data.local`, `evaluation.where`, `model.input_shape` and `model.classes`."""
    log = (notes if notes is not None else []).append
    spec = JobCompleter(fleet, log).complete(checked_spec(job(*arguments, **sections)))
    model = spec["model"]
    return spec["data"]["local"], spec["evaluation"]["where"], model.get("input_shape"), model.get("classes")


def asked_nodes(fleet) -> list[str]:
    return [request.node for request in fleet.requests if isinstance(request, ReadDataStats)]


def test_a_job_of_three_keys_is_completed_and_one_line_says_how(fleet):
    notes = []
    assert complete(fleet, "ridge", WINDOWS, notes=notes) == (True, "federated", [2, 30], 3)
    assert notes == [
        (
            "filled in from pump on pi-1, pi-2: data.local: true, evaluation.where: federated, "
            "model.input_shape: [2, 30], model.classes: 3 (idle, jam, run)"
        )
    ]


def test_a_job_without_a_name_has_that_of_its_data_set():
    assert checked_spec(job())["name"] == "pump"


@pytest.mark.parametrize(
    ("model", "data", "sections", "shape", "classes"),
    [
        ("ridge", {"features": ["heat"]}, {}, [1], 3),
        ("kmeans", {"ignore": ["label"], **WINDOWS}, {}, [2, 30], None),
        ("mlp", {"label": "heat", "ignore": ["label"]}, {"loss": "mse"}, [1], None),
        ("ridge", {"label": "heat", "ignore": ["label"], "windows": {"length": 8, "forecast": 4}}, {}, [2, 8], 4),
        ({"name": "mlp", "classes": 7}, {}, {}, [2], 7),
    ],
)
def test_the_shape_follows_the_jobs_own_settings(fleet, model, data, sections, shape, classes):
    assert complete(fleet, model, data, **sections) == (True, "federated", shape, classes)


def test_classes_are_merged_over_nodes_that_each_lack_one(tmp_path):
    fleet = fleet_of(table(tmp_path / "1.csv", 1, ("idle", "run")), table(tmp_path / "2.csv", 2, ("idle", "jam")))
    assert complete(fleet)[3] == 3
    with pytest.raises(ConfigError, match=r"\(pi-1: no jam; pi-2: no run\); use the model ridge"):
        complete(fleet, "mlp")


def test_numbered_classes_reach_to_the_highest_on_any_node(tmp_path):
    fleet = fleet_of(table(tmp_path / "1.csv", 1, (0, 1)), table(tmp_path / "2.csv", 2, (0, 4)))
    assert complete(fleet, "mlp")[3] == 5


def test_too_few_classes_are_refused_with_their_names(fleet):
    with pytest.raises(ConfigError, match=r"the nodes have 3 classes \(idle, jam, run\), but the job says 2"):
        complete(fleet, {"name": "ridge", "classes": 2})


@pytest.mark.parametrize("cut", ["auto", [1, 2]])
def test_a_chain_on_local_data_is_evaluated_on_every_node(fleet, cut):
    model = {"name": "mlp", "hidden": [4, 4], "input_shape": [2], "classes": 3}
    assert complete(fleet, model, {"local": True}, method={"name": "fcddt", "cut": cut})[1] == "federated"


@pytest.mark.parametrize(("cut", "warns"), [("auto", False), (1, False), ([1, 2], True)])
def test_a_list_of_cuts_warns_that_it_passes_over_the_servers_test_set(fleet, tmp_path, cut, warns):
    fleet.paths["cloud-1"] = {"pump": table(tmp_path / "test.csv", 3)}
    notes = []
    model = {"name": "mlp", "hidden": [4, 4]}
    assert complete(fleet, model, method={"name": "fcddt", "cut": cut}, notes=notes)[1] == "central"
    assert any("not on the trunk's pump" in note for note in notes) == warns


def test_equal_copies_stay_partitioned(tmp_path):
    fleet = fleet_of(table(tmp_path / "1.csv", 1), table(tmp_path / "2.csv", 1))
    assert complete(fleet) == (False, "federated", [2], 3)
    fleet.paths["cloud-1"] = fleet.paths["pi-1"]
    notes = []
    assert complete(fleet, notes=notes) == (False, "central", None, None)
    assert notes == []


@pytest.mark.parametrize("data", [{"local": False}, {"partition": {"kind": "iid"}}])
def test_a_job_that_asks_for_a_partition_keeps_it(fleet, data):
    assert complete(fleet, "ridge", data) == (False, "federated", [2], 3)


@pytest.mark.parametrize("where", ["central", "none"])
def test_a_stated_evaluation_stays(fleet, where):
    assert complete(fleet, evaluation={"where": where})[1] == where


def test_a_test_set_on_the_server_is_used(fleet, tmp_path):
    fleet.paths["cloud-1"] = {"pump": table(tmp_path / "test.csv", 3)}
    assert complete(fleet) == (True, "central", [2], 3)


def test_a_full_job_whose_server_is_a_data_node_runs_as_written_and_no_node_is_asked(fleet):
    del fleet.paths["cloud-1"]
    model = {"name": "mlp", "input_shape": [2], "classes": 3}
    assert complete(fleet, model, {"local": True}) == (True, "central", [2], 3)
    assert asked_nodes(fleet) == []


def test_a_drained_server_is_not_counted_on(fleet):
    fleet.summary_fields = {"cloud-1": {"draining": True}}
    model = {"name": "mlp", "input_shape": [2], "classes": 3}
    assert complete(fleet, model, {"local": True}) == (True, "central", [2], 3)


def test_a_job_that_runs_as_written_is_not_refused_because_excluded_nodes_cannot_complete_it(tmp_path):
    longer = write_table(tmp_path / "2.csv", {"current": range(1500), "heat": range(1500), "label": ["idle"] * 1500})
    fleet = fleet_of(table(tmp_path / "1.csv", 1), longer)
    del fleet.paths["cloud-1"]
    fleet.summary_fields = {node: NEEDS_UPGRADE for node in fleet.paths}
    notes = []
    assert complete(fleet, "mlp", WINDOWS, notes=notes) == (False, "central", None, None)
    assert notes[-1].startswith("warning: each node uses only a part of its pump, although their copies differ")


def test_a_job_that_runs_as_written_waits_only_briefly_for_silent_nodes_and_says_so(fleet, monkeypatch):
    def ask(request):
        if not isinstance(request, ReadDataStats):
            return AnnouncingFleet.ask(fleet, request)
        fleet.requests.append(request)
        return RelayedStats()

    del fleet.paths["cloud-1"]
    monkeypatch.setattr(fleet, "ask", ask)
    monkeypatch.setattr(fleet, "now", lambda: 30.0 * len(asked_nodes(fleet)))
    notes, reports = [], []
    with listening(reports.append):
        assert complete(fleet, "mlp", WINDOWS, notes=notes) == (False, "central", None, None)
    assert asked_nodes(fleet) == ["pi-1", "pi-2"]
    assert reports == [("reading pump", 0, 2, "nodes"), None]
    assert notes[0].endswith("if their copies differ, set `data.local: true` (pi-1, pi-2: no answer within 20 s)")


def test_a_loop_is_completed_and_leaves_no_node_out(fleet, monkeypatch):
    def ask(request):
        return request if isinstance(request, StartLoop) else AnnouncingFleet.ask(fleet, request)

    fleet.paths["pi-3"] = {}
    monkeypatch.setattr(fleet, "ask", ask)
    notes = []
    request = submit_loop(fleet, read_loop(document_of({"model": "pump", "job": job("mlp")})), log=notes.append)
    started_job = request.spec["job"]
    assert (started_job["data"]["local"], started_job["model"]["classes"]) == (True, 3)
    assert "retrain" not in started_job
    assert [note.partition(":")[0] for note in notes] == ["filled in from pump on pi-1, pi-2"]


def test_a_job_on_a_built_in_data_set_needs_no_request(fleet):
    assert complete(fleet, "mlp", {"name": "digits"}) == (False, "central", None, None)
    assert fleet.requests == []


def test_the_jobs_of_a_sweep_ask_each_node_once(fleet):
    completer = JobCompleter(fleet)
    for lr in (0.1, 0.2):
        completer.complete(checked_spec(job("mlp", train={"lr": lr})))
    assert asked_nodes(fleet) == ["pi-1", "pi-2"]


def test_a_large_fleet_is_asked_in_part_beginning_with_the_nodes_that_differ(tmp_path):
    usual, odd = table(tmp_path / "1.csv", 1, ("idle", "run")), table(tmp_path / "2.csv", 2)
    fleet = fleet_of(*[usual] * 98, odd)
    assert complete(fleet)[3] == 3
    assert len(asked_nodes(fleet)) == 32
    assert "pi-99" in asked_nodes(fleet)


@pytest.mark.parametrize(
    ("second", "data", "shape"),
    [
        ({}, {}, [3, 20, 20]),
        ({"mode": "L"}, {}, [3, 20, 20]),
        ({"size": (24, 32)}, {}, [3, 224, 224]),
        ({"size": (24, 32)}, {"image": {"size": 16}}, [3, 16, 16]),
    ],
)
def test_photos_get_a_shape_that_suits_all_nodes(tmp_path, second, data, shape):
    fleet = fleet_of(photos(tmp_path / "1", 1), photos(tmp_path / "2", 2, **second))
    assert complete(fleet, "cnn", data) == (True, "federated", shape, 2)


def test_a_pretrained_model_gets_only_its_classes(tmp_path):
    fleet = fleet_of(photos(tmp_path / "1", 1), photos(tmp_path / "2", 2, classes=("good", "worn")))
    assert complete(fleet, {"name": "ridge", "source": "facebook/dinov2-small"}) == (True, "federated", None, 3)


def test_a_detector_gets_the_classes_of_its_boxes(tmp_path):
    drawn = draw_photos(12)
    write_box_photos(tmp_path / "1", "coco", drawn[:5])
    write_box_photos(tmp_path / "2", "coco", drawn[5:])
    names = {box[0] for photo in drawn for box in photo.boxes}
    assert complete(fleet_of(tmp_path / "1", tmp_path / "2"), "detector") == (True, "federated", None, len(names))


def test_nodes_whose_columns_differ_are_named(tmp_path):
    fleet = fleet_of(table(tmp_path / "1.csv", 1), table(tmp_path / "2.csv", 2, flow=np.arange(1440) % 7))
    with pytest.raises(ConfigError, match=r"differ in shape \(pi-1: \[2\]; pi-2: \[3\]\); .* data\.features"):
        complete(fleet)


def test_a_wrong_column_is_reported_with_its_node(fleet):
    with pytest.raises(ConfigError, match=r"cannot read pump on pi-1: .* has no column stat"):
        complete(fleet, "ridge", {"label": "stat"})


def test_a_node_without_the_data_set_is_said_to_be_left_out(fleet):
    fleet.paths["pi-3"] = {}
    notes = []
    complete(fleet, notes=notes)
    assert notes[0] == "left out, for lack of a data set pump: pi-3"


def test_a_misspelt_data_set_is_answered_with_those_of_the_fleet(fleet):
    with pytest.raises(ConfigError, match=r"no node has a data set 'pumps'.*did you mean 'pump'"):
        complete(fleet, "ridge", {"name": "pumps", "local": True})


@pytest.mark.parametrize("fields", [NEEDS_UPGRADE, {"state": "offline"}])
def test_announcements_stand_in_for_nodes_that_cannot_be_asked(fleet, fields):
    fleet.summary_fields = {"pi-1": fields, "pi-2": fields}
    assert complete(fleet) == (True, "federated", [2], 3)
    assert asked_nodes(fleet) == []
    with pytest.raises(
        ConfigError, match=r"\(pi-1, pi-2: it.*(upgrade|offline).*\); set model\.input_shape and model\.cl"
    ):
        complete(fleet, "ridge", WINDOWS)


def test_a_node_that_refuses_is_named_with_the_key_to_set(fleet):
    fleet.refusals["pi-2"] = "this node withholds data_stats"
    notes = []
    assert complete(fleet, "ridge", WINDOWS, notes=notes) == (True, "federated", [2, 30], 3)
    assert notes[0] == "warning: pi-2: this node withholds data_stats; if it has other classes, set model.classes"


def test_a_page_that_only_reads_makes_no_node_read(fleet):
    spec = JobCompleter(fleet, asks_nodes=False).complete(checked_spec(job()))
    assert spec["model"]["classes"] == 3
    assert asked_nodes(fleet) == []


def test_under_dp_no_node_is_asked_and_the_classes_are_the_declared_ones(fleet):
    data = {"local": True, "scale": "none"}
    privacy = {"dp": {"epsilon": 3, "clip": 1.0, "classes": ["a", "b", "c", "d"]}}
    assert complete(fleet, "mlp", data, privacy=privacy, evaluation={"where": "none"}) == (True, "none", [2], 4)
    assert asked_nodes(fleet) == []
    with pytest.raises(ConfigError, match=r"cloud-1 would evaluate .* set evaluation\.where to federated or none"):
        complete(fleet, "mlp", data, privacy=privacy)


def test_a_job_with_dp_must_say_whose_rows_it_protects(fleet):
    sections = {"privacy": {"dp": {"epsilon": 3}}, "evaluation": {"where": "none"}}
    with pytest.raises(ConfigError, match=r"protects the rows only with `data.local: true`"):
        complete(fleet, "mlp", {"scale": "none"}, **sections)


def outline_of_first_answer(fleet):
    return msgspec.msgpack.decode(fleet.answers[0].figures, type=DatasetSummary).outline


def test_a_rare_value_of_a_column_does_not_leave_the_node(tmp_path):
    fleet = fleet_of(table(tmp_path / "1.csv", 1, worker=["anna"] * 1439 + ["secret"]))
    assert complete(fleet, "ridge", {"label": "worker", "ignore": ["label"]})[3] == 2
    assert outline_of_first_answer(fleet).class_names == ("anna",)


def test_the_maximum_of_a_column_does_not_leave_the_node(tmp_path):
    fleet = fleet_of(table(tmp_path / "1.csv", 1, age=[30] * 1439 + [97]))
    with pytest.raises(ConfigError, match=r"pi-1: it keeps the values of column age to itself\); set model\.classes"):
        complete(fleet, "ridge", {"label": "age", "ignore": ["label"]})


def test_a_node_that_withholds_class_counts_names_no_class(fleet):
    fleet.withholding = {"pi-1", "pi-2"}
    assert complete(fleet)[3] == 3
    assert outline_of_first_answer(fleet).class_names == ()


def test_the_answers_of_a_sealed_fleet_are_sealed(tmp_path):
    authority = CertificateAuthority.new("main")
    fleet = fleet_of(table(tmp_path / "1.csv", 1), table(tmp_path / "2.csv", 2), authority=authority)
    assert complete(fleet, "ridge", WINDOWS) == (True, "federated", [2, 30], 3)
    assert b"idle" not in msgspec.msgpack.encode(fleet.answers)


def test_python_shows_progress_on_standard_error_and_not_as_a_warning(fleet, capsys, recwarn):
    submission.prepare(fleet, checked_spec(job()), submission.print_note)
    assert capsys.readouterr().err.startswith("filled in from pump")
    assert not recwarn.list


def test_names_in_place_of_the_number_of_classes_are_explained():
    with pytest.raises(ConfigError, match="the names come from the data's folders or labels; remove the key"):
        checked_spec(job({"name": "mlp", "classes": ["good", "bent"]}))


def test_validate_says_that_the_nodes_give_the_rest(tmp_path, capsys):
    (tmp_path / "job.yaml").write_text(json.dumps(job("ridge", {"local": True})))
    code, output, _ = run(capsys, "validate", str(tmp_path / "job.yaml"))
    assert code == 0
    assert "The nodes will give model.input_shape and model.classes" in output


def test_a_simulation_takes_the_shape_from_this_machine(tmp_path, monkeypatch, capsys):
    (tmp_path / "pump").mkdir()
    table(tmp_path / "pump" / "rows.csv", 1)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    assert "accuracy" in foglearn.simulate(job("ridge", {"local": True, **WINDOWS}), 2, local=True).metrics
    assert "model.input_shape: [2, 30], model.classes: 3" in capsys.readouterr().err


def test_a_simulation_explains_folders_for_single_nodes(tmp_path, monkeypatch):
    for number in (1, 2):
        photos(tmp_path / "pump" / f"agent-{number}", number)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    with pytest.raises(ConfigError, match=r"has a folder for each node \(agent-1, agent-2\).*fogctl demo --job"):
        foglearn.simulate(job("cnn"), 2)
