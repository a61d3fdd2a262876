"""Batches of old and captured rows, and a Learner that is paused in the middle of its training."""

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from fog_agent.shared.policy import Policy
from fog_common.privacy.budget import PrivacyBudget
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Arrays
from fog_learning.job.learner import LearnerSection
from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.captured import CAPTURED_DATASET_NAME, write_captured
from fog_learning.training.process.parent import LearnerProcess
from fog_learning.training.throttling import TrainingThrottle
from fog_learning.validation.job_reader import job_from
from fog_testkit.fleets.engines import wait_until

RETRAIN = {"name": "m", "method": {"name": "fedavg"}, "retrain": {"model": "m:1"}}


@pytest.mark.parametrize(
    ("old_rows", "captured", "expected"), [(0.5, 100, 16), (0.75, 100, 8), (0.5, 3, 3), (0.5, 0, 0)]
)
def test_each_batch_has_its_share_of_captured_rows_in_the_scale_of_the_version(tmp_path, old_rows, captured, expected):
    with (file := tmp_path / "captured.npz").open("wb") as stream:
        write_captured(stream, [np.full((captured, 1, 8, 8), 201, np.uint8)], ["<f4"], [7] * captured)
    job = job_from(
        {
            "name": "m",
            "method": {"name": "fedavg"},
            "model": {"name": "mlp"},
            "retrain": {"model": "m:1", "old_rows": old_rows},
        }
    )
    backend = TorchBackend(
        job, {"trainer": 0}, 2, {CAPTURED_DATASET_NAME: str(file)}, inherited=Inputs((1, 8, 8), (1.0,), (2.0,))
    )
    assert backend.preflight() == []
    for x, y in backend.batches.iter_batches(0, range(60), 64):
        assert len(y) == 32 and y[x.amin((1, 2, 3)) == 100].tolist() == [7] * expected
    other = TorchBackend(job, {"trainer": 0}, 2, inherited=Inputs((1, 8, 8), (1.0,), (2.0,), classes=("a", "b")))
    assert "the version to retrain has a, b" in other.preflight()[0]


def test_a_pause_suspends_the_learners_process_until_the_pause_ends(tmp_path):
    os.mkfifo(fifo := tmp_path / "fifo")
    (tmp_path / "waits.py").write_text(
        "import os\ndef make(context):\n    open('pid', 'w').write(str(os.getpid()))\n"
        f"    raise ValueError(open('{fifo}').read())"
    )
    throttle = TrainingThrottle()

    def call_throttled():
        with throttle.activate():
            process.call("describe", slot=0, slots=1, central=False, count=False, first=True)

    with (
        contextlib.closing(LearnerProcess(LearnerSection("waits:make"), project=tmp_path)) as process,
        ThreadPoolExecutor() as pool,
    ):
        call = pool.submit(call_throttled)
        with fifo.open("w") as stream:
            throttle.set_duty_cycle(0.0)
            try:
                wait_until(
                    lambda: psutil.Process(int((tmp_path / "pid").read_text())).status() == psutil.STATUS_STOPPED,
                    "a stop",
                )
            finally:
                throttle.set_duty_cycle(1.0)
            stream.write("it went on")
        assert "it went on" in str(call.exception(60))


def test_a_learner_begins_with_the_weights_of_the_version(tmp_path):
    methods = (
        "num_examples = lambda self: 1; initial_weights = lambda self: {'w': np.zeros(2)}; "
        "train = lambda self, weights, round: (weights, {})"
    )
    (tmp_path / "zeros.py").write_text(f"import foglearn, numpy as np\nclass Zeros(foglearn.Learner): {methods}")
    job = job_from(RETRAIN | {"learner": {"import": "zeros:Zeros"}, "evaluation": {"where": "none"}})
    for size in (2, 3):
        (file := tmp_path / "m").write_bytes(Arrays({"w": np.ones(size)}).encode())
        with contextlib.closing(
            LearnerBackend(job, {"trainer": 0}, 1, weights={"m:1": str(file)}, project=tmp_path)
        ) as backend:
            problems = backend.preflight()
            assert backend.initial_arrays()["w"].tolist() == [1, 1] if size == 2 else "than m:1 has" in problems[0]


@pytest.mark.parametrize(
    ("data", "message"), [("other", "set data.name to one of gait"), ("gait", "train with `privacy")]
)
def test_captured_rows_are_no_way_around_a_privacy_budget(data, message):
    table = SimpleNamespace(
        root="server", tasks=[SimpleNamespace(task="trainer", role="trainer", node="pi", slot=0, model="")]
    )
    job = DesiredJob("m", RETRAIN | {"model": {"name": "mlp"}, "data": {"name": data}}, table)
    assert message in Policy(privacy_budgets={"gait": PrivacyBudget(8)}).refusal("pi", job)
