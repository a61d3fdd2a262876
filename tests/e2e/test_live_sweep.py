"""A sweep on a fleet whose coordinator keeps its files in a shared folder."""

import shutil

import foglearn
from e2e.conftest import Fleet
from foglearn.fleet.broker import find_mosquitto
from support import cli
from support.broker import require_program


def test_a_second_sweep_reuses_the_jobs_of_the_first_whose_results_are_in_the_store(tmp_path, capsys):
    require_program("mosquitto", find_mosquitto())
    (file := tmp_path / "job.yaml").write_text(cli.JOB)
    with (
        Fleet(tmp_path, 2, backend="standin", coordinator_options={"store": {"url": str(tmp_path)}}) as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, 3)
        code, out, err = cli.run(
            capsys,
            "sweep",
            str(file),
            "--live",
            "--grid",
            "train.rounds=1,2",
            "--broker",
            client.broker_address,
            "--json",
        )
        assert code == 0, err
        fleet.kill("coordinator")
        shutil.rmtree(tmp_path / "coordinator" / "files")
        fleet.start_coordinator()
        with foglearn.connect(broker=client.broker_address, timeout=60) as operator:
            runs = operator.sweep(file, {"train.rounds": [1, 2, 3]}, parallel=2)
            assert [(run.rounds, run.resumed) for run in runs] == [(1, True), (2, True), (3, False)]
            assert [operator.job(run.job).result().digest for run in runs[:2]] == [
                run["digest"] for run in cli.data_of(out)["runs"]
            ]
