"""The rows of the table: what users call, and the plain program that does the same work."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from bench.commands.http_requests import request_costs
from bench.commands.inputs import write_log, write_onnx, write_photos, write_table
from bench.commands.site import FOGCTL, PLAIN, Cost, Site

ROOT: Final = Path(__file__).resolve().parents[2]
DIGITS_JOB: Final = ROOT / "examples/digits.yaml"
LOAD_SCRIPT: Final = """
import sys, foglearn, pandas
foglearn.load(sys.argv[1])(pandas.read_csv(sys.argv[2])).argmax(1)
"""
INFER_SCRIPT: Final = """
import sys, foglearn, pandas
with foglearn.connect(sys.argv[1], timeout=120) as fleet:
    pandas.Series(fleet.infer("ridge", pandas.read_csv(sys.argv[2]), timeout=120).labels).to_csv(sys.stdout)
"""
PREDICT_SCRIPT: Final = """
import sys, foglearn
for answer in foglearn.predict(*sys.argv[1:]):
    print(answer)
"""
FLEET_PREDICT_SCRIPT: Final = """
import sys, foglearn
with foglearn.connect(sys.argv[1], timeout=120) as fleet:
    for answer in fleet.predict("ridge", sys.argv[2], timeout=120):
        print(answer)
"""
Costs: TypeAlias = tuple[Cost, Cost]
"""Ours, and the plain program's."""


class Row(NamedTuple):
    title: str
    measure: Callable[[Site, int], Costs]
    sizes: tuple[int, ...] = (1,)
    """The size of a usual input, and ten times that."""
    unit: str = ""
    runs: int = 1
    """How often it is measured, of which the cheapest counts. One run of a short program is mostly noise."""


def _help(site: Site, _: int) -> Costs:
    return site.run(*FOGCTL, "--help"), site.run(*PLAIN, "usage")


def _docs(site: Site, _: int) -> Costs:
    words = ("false", "alarms")
    return site.run(*FOGCTL, "docs", *words), site.run(*PLAIN, "search", ROOT / "docs", *words)


def _stats(site: Site, rows: int, nodes: int = 1) -> Costs:
    """Each node has the whole table, so the plain program's time counts for each."""
    file, name = site.input(write_table, rows), f"parts-{rows}-{nodes}"
    with ExitStack() as holders:
        for number in range(nodes):
            holders.enter_context(site.node_with_dataset(name, file, number))
        ours = site.run_on_fleet(*FOGCTL, "data", "stats", name, *site.broker_options)
    plain = site.run(*PLAIN, "stats", file)
    return ours, plain._replace(cpu_s=nodes * plain.cpu_s)


def _train_table(site: Site, rows: int) -> Costs:
    file = site.input(write_table, rows)
    return site.run(*FOGCTL, "train", file), site.run(*PLAIN, "ridge", file)


def _train_log(site: Site, rows: int) -> Costs:
    file = site.input(write_log, rows)
    return site.run(*FOGCTL, "train", file, "--task", "anomalies"), site.run(*PLAIN, "baseline", file)


def _train_photos(site: Site, count: int) -> Costs:
    folder, graph = site.input(write_photos, count), site.graph("photos")  # which downloads and exports the base
    return site.run(*FOGCTL, "train", folder), site.run(*PLAIN, "photo_ridge", graph, folder)


def _predict_table(site: Site, rows: int, options: tuple[str, ...] = ()) -> Costs:
    file = site.input(write_table, rows)
    return site.run(*FOGCTL, "predict", site.model("ridge"), file, *options), site.run(*PLAIN, "answers", file)


def _predict_log(site: Site, rows: int) -> Costs:
    file = site.input(write_log, rows)
    return site.run(*FOGCTL, "predict", site.model("baseline"), file, "--alarms"), site.run(*PLAIN, "baseline", file)


def _predict_photos(site: Site, count: int) -> Costs:
    folder, graph = site.input(write_photos, count), site.graph("photos")
    return site.run(*FOGCTL, "predict", site.model("photos"), folder), site.run(*PLAIN, "photos", graph, folder)


def _predict_in_python(site: Site, rows: int) -> Costs:
    file = site.input(write_table, rows)
    return site.run(sys.executable, "-c", PREDICT_SCRIPT, site.model("ridge"), file), site.run(*PLAIN, "answers", file)


def _load(site: Site, rows: int) -> Costs:
    file = site.input(write_table, rows)
    return site.run(sys.executable, "-c", LOAD_SCRIPT, site.model("ridge"), file), site.run(*PLAIN, "module", file)


def _sim(site: Site, nodes: int) -> Costs:
    ours = site.run(*FOGCTL, "sim", DIGITS_JOB, "--nodes", nodes, "--set", "train.rounds=10")
    return ours, site.run(*PLAIN, "fedavg", nodes, 10)


def _status(site: Site, _: int) -> Costs:
    return site.run_on_fleet(*FOGCTL, "status", *site.broker_options), site.run_on_fleet(*PLAIN, "echo", site.port)


def _plan(site: Site, layers: int) -> Costs:
    changes = ("--set", "method={name: fcddt, cut: auto}", "--set", f"model.hidden={[64] * layers}")
    ours = site.run_on_fleet(*FOGCTL, "plan", DIGITS_JOB, *changes, *site.broker_options)
    return ours, site.run_on_fleet(*PLAIN, "echo", site.port)


def _push(site: Site, megabytes: int) -> Costs:
    file = site.input(write_onnx, megabytes)
    ours = site.run_on_fleet(*FOGCTL, "model", "push", file, *site.broker_options)
    return ours, site.run_on_fleet(*PLAIN, "push", site.port, file)


def _pull(site: Site, megabytes: int) -> Costs:
    file, name = site.input(write_onnx, megabytes), f"pulled-{megabytes}"
    site.run(*FOGCTL, "model", "push", file, "--name", name, *site.broker_options)
    ours = site.run_on_fleet(*FOGCTL, "model", "pull", name, *site.broker_options)
    return ours, site.run_on_fleet(*PLAIN, "echo", site.port, file)


def _infer(site: Site, rows: int) -> Costs:
    file = site.input(write_table, rows)
    site.serve("ridge")
    return site.run_on_fleet(*FOGCTL, "infer", "ridge", file, *site.broker_options), site.run(*PLAIN, "answers", file)


def _infer_in_python(site: Site, rows: int, script: str = INFER_SCRIPT) -> Costs:
    file = site.input(write_table, rows)
    site.serve("ridge")
    ours = site.run_on_fleet(sys.executable, "-c", script, f"127.0.0.1:{site.port}", file)
    return ours, site.run(*PLAIN, "answers", file)


TABLES: Final = (10_000, 100_000)
LOGS: Final = (100_000, 1_000_000)
PHOTOS: Final = (20, 200)
FORMS: Final = {"json": "Open Inference JSON", "named": "plain JSON by column name", "binary": "binary"}
_json_to_ridge = partial(request_costs, model="ridge", form="json", keep_alive=True)

ROWS: Final = {
    "help": Row("`fogctl --help`", _help, runs=3),
    "docs": Row("`fogctl docs WORDS`", _docs, runs=3),
    "train_table": Row("`fogctl train`, a table", _train_table, TABLES, "rows"),
    "train_log": Row("`fogctl train`, a log", _train_log, LOGS, "rows"),
    "predict_table": Row("`fogctl predict`, a table", _predict_table, TABLES, "rows", runs=2),
    "predict_csv": Row("`fogctl predict --csv`", partial(_predict_table, options=("--csv",)), TABLES, "rows"),
    "predict_log": Row("`fogctl predict --alarms`", _predict_log, LOGS, "rows"),
    "python_predict": Row("`foglearn.predict`", _predict_in_python, TABLES, "rows"),
    "load": Row("`foglearn.load(FILE)(table)`", _load, TABLES, "rows"),
    "sim": Row("`fogctl sim`", _sim, (4, 40), "nodes"),
    "train_photos": Row("`fogctl train`, photos", _train_photos, PHOTOS, "photos"),
    "predict_photos": Row("`fogctl predict`, photos", _predict_photos, PHOTOS, "photos"),
    "status": Row("`fogctl status`", _status, runs=3),
    "stats": Row("`fogctl data stats`", _stats, LOGS, "rows"),
    "stats_pair": Row("`fogctl data stats`, two nodes", partial(_stats, nodes=2), LOGS, "rows each"),
    "plan": Row("`fogctl plan`, with `cut: auto`", _plan, (5, 50), "layers"),
    "push": Row("`fogctl model push`", _push, (4, 40), "MB"),
    "pull": Row("`fogctl model pull`", _pull, (4, 40), "MB"),
    "infer": Row("`fogctl infer`", _infer, TABLES, "rows"),
    "fleet_predict": Row("`fleet.predict`", partial(_infer_in_python, script=FLEET_PREDICT_SCRIPT), TABLES, "rows"),
    "fleet_infer": Row("`fleet.infer`", _infer_in_python, TABLES, "rows"),
    **{
        f"http_{form}": Row(f"HTTP, {title}", partial(_json_to_ridge, form=form), (1,), "rows")
        for form, title in FORMS.items()
    },
    "http_connect": Row("HTTP, a new connection each", partial(_json_to_ridge, keep_alive=False), (1,), "rows"),
    "http_batch": Row("HTTP, a batch in Open Inference JSON", _json_to_ridge, (25, 250), "rows"),
    "http_named_batch": Row("HTTP, a batch by column name", partial(_json_to_ridge, form="named"), (25, 250), "rows"),
    "http_mlp": Row("HTTP, to an `mlp`", partial(_json_to_ridge, model="mlp"), (1,), "rows"),
}
