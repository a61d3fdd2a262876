"""One row on a node with a privacy budget holds a canary value.

No byte of the worker's report may depend on the canary or on its position.
"""

from __future__ import annotations

import ast
import io
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

import fog_learning
import foglearn
from fog_agent.shared.pipe_frames import StateReport, WorkerSetup
from fog_agent.worker import hosting
from fog_agent.worker.core import WorkerCore
from fog_agent.worker.effects import RecordWithheldError
from fog_common.bus.base import BrokerConfig
from fog_common.disclosure import RUN_CHECK_HINT, WITHHELD_TEXT, problem_of
from fog_common.errors import ConfigError, OpError
from fog_common.privacy.budget import PrivacyBudget
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_learning.data import DataError
from fog_learning.data.base import LoadOptions
from fog_learning.data.tables.dataset import open_table_part
from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from

JOB = {
    "name": "ward",
    "method": {"name": "fedavg"},
    "model": {"name": "mlp", "hidden": [], "input_shape": [2], "classes": 2},
    "data": {"name": "ward", "local": True, "scale": "none"},
    "train": {"rounds": 1},
    "evaluation": {"where": "none"},
    "privacy": {"dp": {"epsilon": 1}},
}
BUDGETS = {"ward": PrivacyBudget(8)}
ROWS = 40


@dataclass(frozen=True)
class Canary:
    word: str
    number: int
    row: int


CANARIES = (Canary("kestrel", 7351, 17), Canary("goldfinch", 6246, 23))
Files = Callable[[Canary], dict[str, str | bytes]]


def table(line: str, header: str = "a,b,label", default: str = "{n}.5,{n},{label}", name: str = "rows.csv") -> Files:
    """A table with this line in the place of the marked row."""

    def files(canary: Canary) -> dict[str, str | bytes]:
        rows = [
            (line if n == canary.row else default).format(n=n + 20, label=n % 2, word=canary.word, number=canary.number)
            for n in range(ROWS)
        ]
        return {name: "".join(f"{row}\n" for row in [*filter(None, [header]), *rows])}

    return files


def arrays(change: Callable[[Canary, dict[str, Any]], None]) -> Files:
    def files(canary: Canary) -> dict[str, str | bytes]:
        content, buffer = {"x": np.ones((ROWS, 2)), "y": np.arange(ROWS) % 2}, io.BytesIO()
        change(canary, content)
        np.savez(buffer, **content)
        return {"rows.npz": buffer.getvalue()}

    return files


def report_of(
    spec: dict[str, Any], problems: list[str], budgets: dict[str, PrivacyBudget] = BUDGETS
) -> tuple[bytes, str]:
    """Return the encoded report of a worker that has found these problems, and the text that stays on the node."""
    core = WorkerCore(
        WorkerSetup("pi-1", "home", "edge", "main", BrokerConfig(), "", "ward", 1, privacy_budgets=budgets), 0.0
    )
    core.on_assign(0.0, DesiredJob("ward", spec, Placement("ward", 1, "", ())))
    core.on_prepare_failed(0.0, tuple(problems))
    core.on_timer(10.0)
    effects = core.take()
    (report,) = (effect.state for effect in effects if isinstance(effect, StateReport))
    return msgspec.msgpack.encode(report), "; ".join(
        effect.text for effect in effects if isinstance(effect, RecordWithheldError)
    )


def preflight(folder: Path, files: dict[str, str | bytes], spec: dict[str, Any]) -> list[str]:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    job = job_from(spec)
    return hosting.preflight(
        job, TorchBackend(job, {"trainer-0": 0}, 1, {"ward": str(folder)}, env={}, allow_models=[__name__])
    )


@pytest.mark.parametrize(("label", "classes"), [("y", [0, 1]), ("grade", [0, 1]), ("species", ["ash", "elm"])])
def test_a_numeric_header_is_taken_as_a_header_if_it_names_the_label(
    tmp_path: Path, label: str, classes: list[Any]
) -> None:
    rows = f"400,410,{label}\n" + "".join(f"0.{n},1.{n},{classes[n % 2]}\n" for n in range(ROWS))
    spec = (
        JOB
        | with_data(**{} if label == "y" else {"label": label})
        | {"privacy": {"dp": {"epsilon": 1, "classes": classes}}}
    )
    assert preflight(tmp_path, {"rows.csv": rows}, spec) == []


@pytest.mark.parametrize(
    ("header", "row"), [("fever,cough,sick", "yes,no,{}"), ("review,note,sick", "went well,none,{}")]
)
def test_a_header_above_booleans_or_texts_is_not_taken_for_a_row(tmp_path: Path, header: str, row: str) -> None:
    (file := tmp_path / "rows.csv").write_text(
        f"{header}\n" + "".join(row.format(["ash", "elm"][n % 2]) + "\n" for n in range(ROWS))
    )
    assert open_table_part([file], LoadOptions(label="sick", private=True)).names == tuple(header.split(","))


@pytest.mark.parametrize("label", ["+4.25", ".4251", "-4.25"])
def test_a_label_that_is_a_measurement_does_not_travel_unsealed(tmp_path: Path, label: str) -> None:
    problems = preflight(tmp_path, table(f"1,2,{label}")(CANARIES[0]), JOB | {"privacy": {}})
    assert label in problems[0]
    assert label.encode() not in report_of(JOB | {"privacy": {}}, problems, budgets={})[0]


def test_the_log_of_a_learner_lacks_the_cell_that_our_reader_quotes(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "rows.csv").write_text(str(table("1,{word},0")(CANARIES[0])["rows.csv"]))
    learner = {"import": "foglearn:SupervisedLearner", "arguments": {"model": JOB["model"], "data": JOB["data"]}}
    job = job_from({"name": "ward", "method": JOB["method"], "learner": learner, "evaluation": JOB["evaluation"]})
    (problem,) = LearnerBackend(job, {"trainer-0": 0}, 1, {"ward": str(tmp_path)}).preflight()
    log = capfd.readouterr().err
    assert "kestrel" in problem
    assert "column b" in log
    assert "kestrel" not in log


class Quoting(torch.nn.Linear):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(2, classes)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if x.any():
            raise ValueError(f"too large: {x.max():g}")
        return super().forward(x)


def with_data(**keys: Any) -> dict[str, Any]:
    return {"data": JOB["data"] | keys}


NAMED = {"privacy": {"dp": {"epsilon": 1, "classes": ["walk", "run"]}}}
CASES: dict[str, tuple[Files, dict[str, Any], str]] = {
    "word among numbers": (table("1,{word},0"), {}, "in column b, a value is not a number"),
    "word among booleans": (
        table("1,{word},0", default="{n},yes,{label}"),
        with_data(kinds={"b": "boolean"}),
        "in column b, a value is not true or",
    ),
    "word among times": (
        table("1,{word},0", default="{n},2024-01-01 10:{n},{label}"),
        {},
        "in column b, a value is not a time",
    ),
    "decimal mark": (
        table('1,"1,{number!s:.3}",0', default="{n},{n},{label}"),
        {},
        "in column b, the decimal mark is unclear",
    ),
    "huge number": (table("1,{number}e60,0"), {}, "in column b, a number is missing, infinite or too large"),
    "missing value": (table("{number},,0"), {}, "in column b, a value is missing"),
    "missing label": (table("{number},1,"), {}, "a label is empty"),
    "short row": (table("{word},0"), {}, "too few or too many fields"),
    "open quote": (table('1,"{word},0'), {}, "a quote is opened"),
    "NUL bytes": (table("1,{word}\0\0,0"), {}, "data set ward: "),
    "largest label": (
        table("1,{number},0", "a,age,b"),
        with_data(label="age"),
        "a label in column age that is too large",
    ),
    "measured label": (table("1,2,{number}.5"), {}, "the labels are measurements"),
    "unlisted class": (
        table("1,2,{word}", default="{n},{n},walk"),
        NAMED,
        "a class that privacy.dp.classes does not list",
    ),
    "repeated id": (
        lambda canary: {"rows.csv": f"a,b,id,label\n1,2,{canary.word},0\n3,4,{canary.word},1\n"},
        with_data(id="id"),
        "an id appears twice",
    ),
    "cut last line": (
        lambda canary: {"rows.csv": "label,a,b\n" + f"0,1,{canary.number}\n" * ROWS + "1,1,7"},
        {},
        "in column b, the last line has no line end",
    ),
    "beyond the dtype": (
        table("1,{number}e30,0"),
        with_data(scale={"shift": [0], "divide": [1e-20]}),
        "column b is beyond float32",
    ),
    "words without a header": (
        lambda canary: {"rows.csv": f"{canary.word},ill,y\n" + "anna,well,n\n" * ROWS},
        {},
        "the header may be a row",
    ),
    "a row made the header": (
        lambda canary: {"rows.csv": f"a,b,label\n{canary.number},{canary.number}.5,1\n" + "2,3.5,0\n" * ROWS},
        with_data(label="1", format={"skip_rows": 1, "header": True}),
        "the header may be a row",
    ),
    "an id made the label's name": (
        lambda canary: {"rows.csv": f"p0,{canary.number},1\n" + "".join(f"p{n},2.5,0\n" for n in range(1, ROWS))},
        with_data(label="p0"),
        "the header may be a row",
    ),
    "a row as the header of named columns": (
        lambda canary: {"rows.csv": f"{canary.word},ill,y\n" + "anna,well,n\n" * ROWS},
        with_data(features=["a", "b"]),
        "the table has no column a, b, which data.features names",
    ),
    "a file for each person": (
        lambda canary: {"anna.csv": "a,b,label\n1,2,0\n", f"{canary.word}.csv": "a,label\n1,0\n"},
        {},
        "different columns",
    ),
    "JSON lines": (
        table("{word}", "", '{{"a": {n}, "b": 1, "label": {label}}}', "rows.jsonl"),
        {},
        "a line is not JSON",
    ),
    "not Parquet": (lambda canary: {f"{canary.word}.parquet": canary.word}, {}, "cannot be read as Parquet"),
    "not a workbook": (lambda canary: {f"{canary.word}.xlsx": canary.word}, {}, "cannot be read as a workbook"),
    "not npz": (lambda canary: {f"{canary.word}.npz": canary.word}, {}, "cannot be read as npz"),
    "no known file": (lambda canary: {f"{canary.word}.pdf": "1"}, {}, "holds no idx or npz file"),
    "array beyond float32": (
        arrays(lambda canary, each: each["x"].put(canary.row, canary.number * 1e60)),
        {},
        "a number that is too large",
    ),
    "array of labels": (
        arrays(lambda canary, each: each["y"].put(canary.row, canary.number)),
        {},
        "has a label that is too large",
    ),
    "broken images": (lambda canary: {f"ill/{canary.word}.png": "1", "well/anna.png": "2"}, {}, "data set ward: "),
    "a module that quotes": (
        lambda canary: {"rows.csv": "a,b,label\n" + f"1,{canary.number},0\n" * ROWS},
        {
            "model": {"import": f"{__name__}:Quoting", "input_shape": [2], "classes": 2},
            "privacy": {"dp": {"epsilon": 1, "unit": "node"}},
        },
        "fails in a training step on 2 rows of this node: ValueError",
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_report_names_the_fault_and_does_not_depend_on_the_marked_row(tmp_path: Path, case: str) -> None:
    files, sections, fault = CASES[case]
    spec = JOB | sections
    (sent, kept), (other, other_kept) = (
        report_of(spec, preflight(tmp_path / canary.word, files(canary), spec)) for canary in CANARIES
    )
    assert sent == other
    assert b"kestrel" not in sent
    assert fault.encode() in sent
    assert RUN_CHECK_HINT.encode() in sent
    assert kept != other_kept


NO_VALUE = (
    "a file for each person",
    "not Parquet",
    "not a workbook",
    "not npz",
    "no known file",
    "broken images",
    "array of labels",
)
"""Their canary is the name of a file, or the number of classes, both of which a job without DP may report."""


@pytest.mark.parametrize("case", [name for name in CASES if name not in NO_VALUE])
def test_an_unsealed_job_without_dp_quotes_no_value(tmp_path: Path, case: str) -> None:
    files, sections, _ = CASES[case]
    problems = preflight(tmp_path, files(CANARIES[0]), JOB | sections)
    sent = report_of(JOB | {"privacy": {}}, problems, budgets={})[0].replace(bytes(tmp_path), b"")
    assert problems
    assert b"kestrel" not in sent
    assert b"735" not in sent


def test_a_reader_error_without_a_public_message_reveals_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def new_reader(*_: object) -> None:
        raise DataError("row 17 holds kestrel")

    monkeypatch.setattr("fog_learning.data.loading._READERS", (new_reader,))
    sent, kept = report_of(JOB, preflight(tmp_path, {}, JOB))
    assert f"data set ward: its files cannot be used as they are; {RUN_CHECK_HINT}".encode() in sent
    assert b"kestrel" not in sent
    assert kept == "row 17 holds kestrel"


@pytest.mark.parametrize(
    "error",
    [
        ConfigError("kestrel"),
        OpError(f"{DataError('kestrel', 'a fault')}"),
        KeyError("kestrel"),
        OSError(2, "", "kestrel"),
    ],
)
@pytest.mark.parametrize(("spec", "budgets"), [(JOB, {}), (JOB | {"privacy": {}}, BUDGETS)], ids=["dp", "budget"])
def test_errors_without_a_public_text_are_withheld(
    error: Exception, spec: dict[str, Any], budgets: dict[str, PrivacyBudget]
) -> None:
    sent, kept = report_of(spec, [problem_of(error), str(error)], budgets)
    assert b"kestrel" not in sent
    assert WITHHELD_TEXT.encode() in sent
    assert "kestrel" in kept


REVIEWED = {
    # The names of data sets and columns.
    *("name", "dataset.name", "data.name", "self.names[position]", "column", "offending_column.name", "beyond"),
    *("columns", "label", "others_text"),
    # The form of the columns.
    *("kind", "column.kind", "offending_column.kind", "shape", "targets", "width", "dtype"),
    # Values from the job.
    *("', '.join(missing)", "format_column_names(missing)", "format_column_names(unknown)"),
    *("expected_shape", "requested_label", "sheet_name", "options.id", "windowing.time", "key", "encoding"),
    *("where", "not_found_text"),
    *("job.data.missing", "spec.name", "spec.classes", "outputs", "source", "required_arrays"),
    *("findings.output_shape", "shape_problem"),  # the shapes of the model's output and of a row's labels
    # Texts that foglearn itself has written.
    *("remedy", "hint", "reason", "aspect", "overflow_text", "public_message", "error.public_message"),
    *("_OPEN_QUOTE_MESSAGE", "limit", "unit", "suffix", "suffix[1:]"),
    *("', '.join(LABEL_COLUMNS)", "', '.join(_BUILT_IN_LOADERS)"),
    "'the label' if options.id == label else 'in data.features'",
    *("error.name", "error.strerror or type(error).__name__", "format_column_names((text.name for text in texts))"),
    *("TABLE_SUFFIXES_HINT", "needed_by", "advice", "REMEDY"),
    *("title", "problem.public", "kind.plural", "MIN_VERSION_FOR_NEW_DATA_RULES"),
    *("self._job.data.name", "MIN_EXAMPLES", "MSE_HINT"),
    *("predicate", "MAX_BOXES_PER_PHOTO", "format_name"),
}
BACKEND_MODULES = ("preflight", "data_checks", "file_rows", "pretrained_rows", "captured_rows")


def public_texts(tree: ast.AST) -> list[ast.expr]:
    """The expressions that a module declares as public."""
    places = {
        "public": 0,
        "Wrong": 2,
        "label_error": 1,
        "_annotation_error": 2,
        **dict.fromkeys(("Problem", "DataError", "NoData", "AmbiguousDataError", "Empty"), 1),
    }
    found = []
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
        names = [getattr(node, "id", getattr(node, "attr", "")) for node in ast.walk(call.func)]
        if (at := next((places[name] for name in names if name in places), None)) is not None:
            found += [
                *call.args[at : at + 1],
                *(each.value for each in call.keywords if each.arg in ("public", "public_message")),
            ]
    return found


def test_every_public_text_of_the_readers_and_the_preflight_is_made_of_reviewed_parts() -> None:
    """With the two tests above, this covers each error that they can raise. Add a part only if no row can change it."""
    root = Path(fog_learning.__file__).parent
    files = [
        *(root / "data").rglob("*.py"),
        *(root / "training/backends" / f"{name}.py" for name in BACKEND_MODULES),
    ]
    texts = [(file.name, text) for file in files for text in public_texts(ast.parse(file.read_text()))]
    parts = {
        (name, ast.unparse(part.value))
        for name, text in texts
        for part in ast.walk(text)
        if isinstance(part, ast.FormattedValue)
    }
    assert len(texts) > 100
    assert {(name, part) for name, part in parts if part not in REVIEWED} == set()


@pytest.mark.parametrize(
    ("sections", "sentence"),
    [
        (with_data(name="gone"), "data set gone not found"),
        (with_data(label="age"), "the table has no column age, which data.label names"),
        ({"model": JOB["model"] | {"input_shape": [5]}}, "has examples of shape (2,) (columns a, b;"),
        ({"model": {"import": "json:Net", "input_shape": [2], "classes": 2}}, "add it to allow_models"),
        ({"model": JOB["model"] | {"weights": "base"}}, "model.weights base not found"),
    ],
)
def test_ordinary_mistakes_are_reported_as_sentences(tmp_path: Path, sections: dict[str, Any], sentence: str) -> None:
    assert sentence.encode() in report_of(JOB, preflight(tmp_path, table("1,2,0")(CANARIES[0]), JOB | sections))[0]


LEARNER = """
import os
import numpy as np
import foglearn

class Quoting(foglearn.Learner):
    def __init__(self, context, how, since):
        self.cell, self.how, self.since = (context.data("ward") / "cell").read_text(), how, since

    def initial_weights(self):
        return {"w": np.zeros(2, np.float32)}

    def num_examples(self):
        return 10

    def train(self, weights, round):
        if round.number < self.since:
            return weights, {}
        if self.how == "raises":
            raise ValueError(self.cell)
        if self.how == "refuses":
            raise foglearn.Refused(self.cell)
        print(self.cell)
        os._exit(3)
"""


def learner_spec(folder: Path, how: str, since: int = 0) -> dict[str, Any]:
    (folder / "quoting.py").write_text(LEARNER)
    (folder / "ward").mkdir()
    (folder / "ward" / "cell").write_text("kestrel")
    section = {"import": "quoting:Quoting", "project": str(folder), "arguments": {"how": how, "since": since}}
    dp = {"dp": {"epsilon": 1, "unit": "node"}}
    return {
        "name": "ward",
        "method": JOB["method"],
        "learner": section,
        "train": {"rounds": 2},
        "evaluation": JOB["evaluation"],
        "privacy": dp,
    }


@pytest.mark.parametrize(
    ("how", "sentence"),
    [
        ("raises", "train raised ValueError (quoting.py:20: raise"),
        ("refuses", "train: Refused"),
        ("exits", "exited with code 3"),
    ],
)
def test_the_errors_and_output_of_a_learner_stay_on_the_node(tmp_path: Path, how: str, sentence: str) -> None:
    spec = learner_spec(tmp_path, how)
    problems = LearnerBackend(
        job_from(spec), {"trainer-0": 0}, 1, {"ward": str(tmp_path / "ward")}, project=tmp_path
    ).preflight()
    for sent, kept in (report_of(spec, problems), report_of(spec | {"privacy": {}}, problems, budgets={})):
        assert sentence.encode() in sent
        assert b"kestrel" not in sent
        assert "kestrel" in kept


def test_an_error_in_a_later_round_reaches_no_message(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from fog_sim.world import Simulation

    payloads, tap = list[bytes](), Simulation._trace_message
    monkeypatch.setattr(
        Simulation,
        "_trace_message",
        lambda self, topic, payload: (payloads.append(bytes(payload)), tap(self, topic, payload)),
    )
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    with pytest.raises(foglearn.FogError, match=r"train raised ValueError \(quoting.py:20: .*fog-agent check"):
        foglearn.simulate(learner_spec(tmp_path, "raises", since=2), nodes=1)
    assert any(b"ValueError" in payload for payload in payloads)
    assert not any(b"kestrel" in payload for payload in payloads)


def test_without_dp_the_simulator_quotes_the_cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    preflight(tmp_path / "ward", table("1,{word},0")(CANARIES[0]), JOB)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    with pytest.raises(ConfigError, match="line 19, column b: 'kestrel' is not a number"):
        foglearn.simulate(JOB | {"privacy": {}}, nodes=1)
