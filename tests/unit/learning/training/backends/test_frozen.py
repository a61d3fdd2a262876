"""Which tensors a backend takes for its frozen base, and how it joins them to a result."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Arrays
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.training.backends.base_weights import encode_full_model
from fog_learning.training.backends.numpy import PlainBackend
from fog_learning.training.backends.torch import TorchBackend
from support.backends import JOB

MODULES = "support.frozen_modules"
HEAD = {"head.weight", "head.bias"}


def job_of(module: str, **model: Any) -> JobFile:
    return replace(JOB, model={"import": f"{MODULES}:{module}", **model}, evaluation=Evaluation(where="none"))


def opened(job: JobFile, **options: Any) -> TorchBackend:
    return TorchBackend(job, {}, 1, env={}, allow_models=[MODULES], **options)


@pytest.mark.parametrize(
    ("module", "arguments", "sent"),
    [
        ("Tuned", {}, set()),
        ("Normed", {}, {"norm.running_mean", "norm.running_var", "norm.num_batches_tracked"}),
        ("Normed", {"stays": True}, set()),
        ("Following", {}, {"average"}),
        ("Counting", {}, {"seen"}),
        ("Unseeded", {}, {"noise"}),
    ],
)
def test_only_tensors_that_never_change_are_frozen(module: str, arguments: dict[str, Any], sent: set[str]):
    models = opened(job_of(module, arguments=arguments)).models
    assert models.initial_weights().keys() - models.frozen_base.names == HEAD | sent


@pytest.mark.parametrize(
    "job",
    [
        job_of("Head"),
        job_of("Tuned", send_frozen=True),
        replace(job_of("Tuned"), method={"name": "fog", "deep": ["head"]}),
        replace(job_of("Tuned"), method={"name": "ditto"}),
    ],
)
def test_jobs_that_cannot_omit_a_frozen_base_have_no_digest(job: JobFile):
    assert opened(job).models.frozen_base.digest is UNSET


def test_a_job_that_shares_some_blocks_has_the_digest_and_leaves_nothing_out():
    base = opened(replace(job_of("Tuned"), method={"name": "fedavg", "layers": ["head"]})).models.frozen_base
    assert base.digest == opened(job_of("Tuned")).models.frozen_base.digest
    assert not base.omitted_names(Inputs((64,), frozen=base.digest)) and base.complete(Arrays().encode()) is None


def test_the_base_digest_depends_on_the_frozen_values():
    digests = [opened(replace(job_of("Tuned"), seed=seed)).models.frozen_base.digest for seed in (1, 1, 2)]
    assert digests[0] == digests[1] != digests[2]


def test_a_light_worker_reads_the_frozen_base_from_the_initial_weights_file(tmp_path: Path):
    maker, file = opened(job_of("Unseeded")), tmp_path / "first.safetensors"
    file.write_bytes(encode_full_model(maker.initial_arrays(), maker.untrained_tensors, maker.models.frozen_names()))
    job, options = job_of("Unseeded", weights="first"), {"weights": {"first": str(file)}}
    light = PlainBackend(job, {}, 1, **options)
    assert light.preflight() == [] and light.frozen == opened(job, **options).models.frozen_base.digest
    full_model = light.run("init", "server", {}, {})[0]["weights"]
    assert list(full_model) == list(maker.initial_arrays()) and light.complete(full_model.encode()) is None
    light.assign({}, 1, Inputs((64,), frozen=light.frozen))
    lean = light.run("init", "server", {}, {})[0]["weights"]
    assert lean.keys() == HEAD and light.complete(lean.encode()) == full_model.encode()
