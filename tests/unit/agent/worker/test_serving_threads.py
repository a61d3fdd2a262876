"""With how many threads a worker serves a model."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from fog_agent.shared.source_config import SensorTopics, SourceConfig
from fog_agent.worker.backend_choice import serving_threads
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import job_from
from support.serving import serving_job

SOURCES = {"belt": SourceConfig(video="belt.mp4"), "pump": SourceConfig(mqtt=SensorTopics("plant", "hall/#"))}


@pytest.mark.parametrize(
    ("sources", "resources", "node", "cores", "quota", "expected"),
    [
        (["belt"], {}, {}, 4, None, 3),
        (["belt"], {}, {}, 1, None, 1),
        (["belt"], {}, {}, 64, None, 8),
        (["belt"], {}, {}, 8, 3.5, 2),
        (["belt"], {}, {}, 4, 0.5, 1),
        (["belt"], {"threads": 1}, {}, 4, None, 1),
        (["belt"], {"threads": 4}, {"duty": 0.5}, 4, None, 4),
        (["belt"], {}, {"duty": 0.5}, 4, None, 1),
        (["belt"], {}, {"shares_machine": True}, 4, None, 1),
        (["pump", "of-another-node"], {}, {}, 4, None, 1),
        ([], {}, {}, 4, None, 1),
    ],
)
def test_a_cameras_model_leaves_one_core(sources, resources, node, cores, quota, expected):
    document = serving_job() | {"resources": resources}
    document["method"] |= {"sources": sources}
    setup = SimpleNamespace(**{"sources": SOURCES, "duty": 1.0, "shares_machine": False} | node)
    assert serving_threads(setup, job_from(job_spec(job_from(document))), cores, quota) == expected


def test_a_job_without_sources_is_stored_with_one_thread():
    assert job_spec(job_from(serving_job()))["resources"] == {"memory_mb": None, "threads": 1}
