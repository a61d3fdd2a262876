"""The comparison with the peers, without any installed: its tables, its results, its meters, and that all systems get
the same job.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import ssl
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import psutil
import pytest
import torch
from bench.peers import __main__ as command
from bench.peers import environments, network, workloads
from bench.peers.__main__ import ALL_SYSTEMS, main, measure, parser, repeat_command, trial_order
from bench.peers.apps.onnx_model import MODEL_FILE, OnnxModel
from bench.peers.apps.training import Trainer
from bench.peers.deployment import SERVER, Deployment, Failed
from bench.peers.results import Result, latest
from bench.peers.serving import models
from bench.peers.serving.measure import check_answer
from bench.peers.serving.servers import LitServe
from bench.peers.systems import SYSTEMS
from bench.peers.systems.foglearn import job_file
from bench.peers.table import SERVING, TRAINING, table, with_table
from bench.peers.trial import Trial

from fog_common.system.ports import HOST
from fog_learning.job.sections import JobFile
from fog_learning.models.build import build_module
from fog_learning.models.zoo import MlpParameters, mlp
from foglearn.fleet.identities import Identities
from support.source import ROOT


def result(system: str, part: str = "rounds", **fields: Any) -> Result:
    default = {"version": "1.2", "began": "2026-01-02T030405", "command": "make bench-peers", "cores": 2, "nodes": 4}
    return Result(system=system, part=part, **(default | fields))


def cells(results: list[Result], title: str) -> list[str]:
    line = next(line for line in table(results).splitlines() if title in line)
    return [cell.strip() for cell in line.split("|")[2:-1]]


@pytest.mark.parametrize(
    ("values", "faster", "more_accurate"),
    [
        ((0.5, 0.6, 0.4), "**NVIDIA FLARE**", "**Flower**"),
        ((0.5, 0.6, 0.7), "neither", "**Flower**, **NVIDIA FLARE**"),
        ((0.5, 0.5001, 0.4999), "neither", "neither"),
        ((0.5, 0.6), "unknown", "**Flower**"),
    ],
)
def test_the_table_names_the_peers_that_are_ahead(values: tuple[float, ...], faster: str, more_accurate: str) -> None:
    results = [
        result(system, "mnist", figures={"mnist_s": value, "accuracy": value})
        for system, value in zip(SYSTEMS, values, strict=False)
    ]
    assert (cells(results, "MNIST to")[-1], cells(results, "test accuracy")[-1]) == (faster, more_accurate)


def test_a_lost_job_ranks_last_and_a_failed_measurement_gives_no_ranking() -> None:
    lost = [result("foglearn", "kill", note="no round"), result("flower", "kill", figures={"resume_s": 120})]
    assert cells(lost, "kill -9") == ["no round", "120 s", "not measured", "**Flower**"]
    failed = [
        result("foglearn", "kill", figures={"resume_s": 5}),
        result("flower", "kill", error="x"),
        result("flare", "kill", note="no round"),
    ]
    assert cells(failed, "kill -9") == ["5.00 s", "measurement failed", "no round", "unknown"]


def test_repeats_show_median_range_and_missing_runs() -> None:
    results = [result("foglearn", figures={"round_s": value}) for value in (9, 1, 2)] + [result("foglearn", error="x")]
    assert cells(results, "FedAvg round")[0] == "2.00 s (1.00 – 9.00) in 3 of 4 runs"


def test_the_results_page_takes_the_table_with_versions_and_command() -> None:
    page, text = (ROOT / TRAINING.page).read_text(), table([result("flower")])
    written = with_table(page, text)
    assert (
        all(word in written for word in ("Measured by `make bench-peers`", "Flower 1.2 ", "## Deployments"))
        and "2026" not in written
    )
    assert with_table(with_table(page, "older"), text) == written
    with pytest.raises(ValueError, match="add the lines"):
        with_table("", text)
    assert (
        repeat_command(parser().parse_args(["--envs", "/here", "--docs", "--repeats", "3"]))
        == 'make bench-peers ARGS="--repeats 3"'
    )
    assert parser().parse_args(["--readme"]).docs


@pytest.mark.parametrize("listener", ["trusted", "other CA", "plain"])
def test_only_a_listener_with_a_certificate_of_the_ca_passes_for_tls(tmp_path: Path, listener: str) -> None:
    ours, other = (Identities(tmp_path / name, name).issue("broker", "broker", [HOST]) for name in ("ours", "other"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ours.certificate, ours.key)

    def answer(server: socket.socket) -> None:
        with contextlib.suppress(OSError), server.accept()[0] as connection:
            if listener != "plain":
                context.wrap_socket(connection, server_side=True).close()

    with ThreadPoolExecutor(1) as pool, socket.create_server((HOST, 0)) as server:
        server.settimeout(30)
        pool.submit(answer, server)
        with contextlib.nullcontext() if listener == "trusted" else pytest.raises((ssl.SSLError, ConnectionError)):
            assert network.handshake(
                server.getsockname(), Path((other if listener == "other CA" else ours).ca)
            ).startswith("TLSv1.")


def test_a_newer_result_replaces_only_its_own_part_and_a_failure_loses_nothing(tmp_path: Path) -> None:
    kept = [result("flare", "kill", note="no round"), result("flare", began="2026-02", figures={"round_s": 1})]
    for each in (result("flare"), *kept, result("flare", began="2026-03", nodes=1)):
        each.store(tmp_path)
    Trial(result("flare", began="2026-02"), ("rounds", "kill"), "", str(tmp_path)).fail("crashed")
    assert latest(tmp_path, 4) == kept


def test_the_order_of_the_systems_rotates_between_repeats() -> None:
    order = [system for _, _, system in trial_order(["mnist", "kill", "rounds"], list(SYSTEMS), 2)]
    assert order == ["foglearn", "flower", "flare"] * 2 + ["flower", "flare", "foglearn"] * 2


def test_a_part_is_measured_only_for_the_systems_that_it_compares() -> None:
    trials = list(trial_order(["serving", "kill"], ["flare", "bentoml"], 1))
    assert trials == [(0, ("kill",), "flare"), (0, ("serving",), "bentoml")]


def test_mnist_is_not_measured_without_its_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    measure(parser().parse_args(["--only", "mnist", "--envs", str(tmp_path), "--results", str(tmp_path)]))
    assert "mnist is not measured" in capsys.readouterr().err and not list(tmp_path.iterdir())


@pytest.mark.parametrize("peer", [name for name in ALL_SYSTEMS if name != "foglearn"])
def test_every_package_of_a_peer_is_pinned(peer: str) -> None:
    versions = dict(pin.split("==") for pin in environments.pinned_requirements(peer))
    assert ALL_SYSTEMS[peer].package in versions and versions["numpy"] == np.__version__
    if peer in SYSTEMS:
        assert torch.__version__.startswith(versions["torch"])
    else:
        assert "torch" not in versions and versions["onnxruntime"] == metadata.version("onnxruntime")


def test_the_peers_train_the_model_of_our_job(tmp_path: Path) -> None:
    workload = workloads.bare_rounds(tmp_path, 4)
    job = msgspec.convert(job_file(workload), JobFile)
    with np.load(workload.rows_file(0)) as rows:
        x, y = rows["x_train"][:1], rows["y_train"][:1]
    np.savez(workload.rows_file(0), x_train=x, y_train=y)
    ours = build_module(mlp(MlpParameters(tuple(workload.hidden)), (1, 8, 8), 10), seed=job.seed)
    torch.nn.functional.cross_entropy(ours(torch.tensor(x) / 16), torch.tensor(y)).backward()
    workload.close_round(Trainer(workload, 0).train(workload.model(), 1))
    theirs = workload.model()
    assert workload.closed_rounds() == 1 and sum(value.nbytes for value in theirs.values()) == 4 * 1_000_567
    for name, weight in ours.named_parameters():
        np.testing.assert_allclose(theirs[name], (weight - job.train.lr * weight.grad).detach(), atol=1e-7)


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    deployment = Deployment(tmp_path, tmp_path, dict(os.environ))
    yield deployment
    deployment.kill(SERVER)


def test_child_processes_are_measured_and_killed_with_their_machine(deployment: Deployment) -> None:
    burn = "import time\nwhile time.process_time() < 0.3: pass"
    hold = "import os, signal; held = b'x' * 50_000_000; print(os.getpid(), 'holds', flush=True); signal.pause()"
    deployment.start(SERVER, "daemon", "sh", "-c", '"$0" -c "$1"; "$0" -c "$2"; true', sys.executable, burn, hold)
    deployment.wait("the child", lambda: deployment.has_logged("daemon", "holds"))
    assert deployment.cpu_s() >= 0.25 and 50 < deployment.memory_mb()[SERVER] < 100
    child = int((deployment.folder / "daemon.log").read_text().split()[0])
    deployment.kill(SERVER)
    deployment.wait(
        "its end",
        lambda: all(each.pid != child or each.info["status"] == "zombie" for each in psutil.process_iter(["status"])),
        30,
    )


def test_memory_that_processes_share_counts_once_in_the_pss(deployment: Deployment) -> None:
    share = "import os, signal; held = b'x' * 50_000_000; os.fork() or print('forked', flush=True); signal.pause()"
    deployment.start(SERVER, "daemon", sys.executable, "-c", share)
    deployment.wait("the child", lambda: deployment.has_logged("daemon", "forked"))
    assert deployment.memory_mb()[SERVER] > 100
    assert 50 < deployment.pss_mb(SERVER) < 80
    assert deployment.cpu_s("another machine") == 0


def test_a_served_answer_must_be_that_of_onnx_runtime(deployment: Deployment) -> None:
    server = LitServe(deployment, models.tiny())
    (deployment.folder / MODEL_FILE).write_bytes(server.model.onnx)
    scores = OnnxModel(deployment.folder / MODEL_FILE).scores(server.model.tensor)
    check_answer(server, json.dumps(scores.tolist()).encode())
    for wrong in (scores * 1.001, scores[:, :1], scores * np.nan):
        with pytest.raises(Failed, match="but ONNX Runtime computes"):
            check_answer(server, json.dumps(wrong.tolist()).encode())
    with pytest.raises(Failed, match="stopped answering"):
        check_answer(server, None)


def test_a_wait_ends_at_its_timeout_or_when_a_daemon_exits(deployment: Deployment) -> None:
    with pytest.raises(TimeoutError, match="for round 1"):
        deployment.wait("round 1", lambda: False, 0)
    deployment.start(SERVER, "link", "sh", "-c", "echo no database; exit 3")
    with pytest.raises(Failed, match="link ended with code 3: no database"):
        deployment.wait("round 1", lambda: False)


def test_stored_results_are_shown_without_measuring(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["--stored", "--results", str(tmp_path)]
    assert main(arguments) == 1 and "run make bench-peers" in capsys.readouterr().err
    result("flare", figures={"round_s": 1.5}).store(tmp_path)
    assert main(arguments) == 0 and "| 1.50 s |" in capsys.readouterr().out


def test_the_serving_table_has_its_own_peers_and_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = tmp_path / SERVING.page
    page.parent.mkdir(parents=True)
    page.write_text("<!-- bench-peers-serving: begin -->\n<!-- bench-peers-serving: end -->\n")
    monkeypatch.setattr(command, "ROOT", tmp_path)
    for system, cpu_ms in (("foglearn", 2), ("litserve", 3), ("bentoml", 1)):
        result(system, "serving", nodes=1, figures={"tiny_cpu_ms": cpu_ms}).store(tmp_path)
    assert main(["--stored", "--docs", "--results", str(tmp_path)]) == 0
    assert "| foglearn 1.2 | LitServe 1.2 | BentoML 1.2 |" in page.read_text()
    assert "| 2.00 ms | 3.00 ms | 1.00 ms | **BentoML** |" in page.read_text()
