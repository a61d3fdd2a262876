"""`fogctl data list` and `Fleet.datasets` sum up what the nodes have announced."""

import pytest

from fog_common.wire.data.recordings import RecordedDataset, RecordingState
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.job.windows import Windows
from fogctl.show.datasets import dataset_lines
from foglearn.datasets import list_datasets
from support.announcing_fleet import AnnouncingFleet
from support.data_stats import sensor_columns, write_table


def test_the_list_has_kind_examples_classes_problems_and_recordings(tmp_path):
    (tmp_path / "empty").mkdir()
    paths = {f"pi-{n}": {"machines": write_table(tmp_path / f"{n}.csv", sensor_columns(n))} for n in (1, 2, 3)}
    fleet = AnnouncingFleet({**paths, "pi-4": {"machines": tmp_path / "empty"}})
    fleet.summary_fields["pi-3"] = {"state": "offline"}
    recording = RecordingState(number=1, state="recording", left_s=10_800)
    fleet.recorded["pi-1"] = RecordedDataset(name="pump", source="pump", kind="sensor", recordings=(recording,))
    listing = list_datasets(fleet)
    machines, pump = listing.datasets
    assert (machines.kind, machines.examples, machines.class_names) == ("table", 1200, ("fault", "idle", "run"))
    assert [problem.partition(":")[0] for problem in machines.problems] == ["pi-4"]
    assert (pump.kind, pump.examples, pump.command) == ("series", None, "fogctl data recordings pump")
    lines = dataset_lines(listing)
    assert lines[1].split() == ["machines", "table", "4", "1200", "3", "(fault,", "idle,", "run)"]
    assert "machines: offline: pi-3" in lines
    assert "pump: being recorded on pi-1, for 3 h 0 min more" in lines
    assert lines[-1] == "Next: fogctl train machines"


@pytest.mark.parametrize("name", ["/etc", "--help", "a; reboot"])
def test_a_name_that_no_data_set_may_have_gets_into_no_command(tmp_path, name):
    fleet = AnnouncingFleet({"pi-1": {name: write_table(tmp_path / "rows.csv", sensor_columns(1))}})
    assert list_datasets(fleet).datasets[0].command == "fogctl node show pi-1"


def test_500_nodes_take_two_requests(tmp_path):
    file = write_table(tmp_path / "rows.csv", sensor_columns(1))
    fleet = AnnouncingFleet({f"pi-{number}": {"machines": file} for number in range(500)})
    (machines,) = list_datasets(fleet).datasets
    assert (len(machines.nodes), machines.examples) == (500, 200_000)
    assert len(fleet.requests) == 2


def test_a_fleet_without_data_is_told_how_to_add_some():
    assert "`datasets:`" in dataset_lines(list_datasets(AnnouncingFleet({})))[0]


def test_a_missing_data_set_is_answered_with_those_that_the_node_has():
    with pytest.raises(DataError, match=r"one of this machine's \(pump, washers\) or a built-in one"):
        load_dataset("pumps", {"washers": "/w", "pump": "/p"}, {})


def test_windows_on_a_folder_with_a_folder_for_each_node_say_so(tmp_path):
    for node in ("pi-1", "pi-2"):
        (tmp_path / node).mkdir()
        write_table(tmp_path / node / "rows.csv", sensor_columns(1))
    with pytest.raises(DataError, match=r"holds no table, but its folders do \(pi-1, pi-2\); if each is one node's"):
        load_dataset("pump", {"pump": str(tmp_path)}, {}, LoadOptions(windows=Windows(30).windowing))
