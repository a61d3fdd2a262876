"""What a job with the section `retrain` cannot have. Each node checks this too, so no job moves a captured row."""

from __future__ import annotations

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile


def check_retrain(job: JobFile, method: Method) -> None:
    """ConfigError, which begins with the key at fault."""
    assert job.retrain is not UNSET
    data, only_new = job.data, not job.retrain.old_rows and job.learner is UNSET
    stay = "captured examples stay on their node; remove the key"
    for given, key, why in (
        (not method.learners, "method.name", "it needs one model of which only updates travel; use fedavg, fog or gossip"),
        (job.privacy.share_samples not in (False, "none", ()), "privacy.share_samples", stay),
        (data.moves, "data.shared" if data.shared else "data.arrive", stay),
        (data.views, "data.views", "requests are whole examples; remove the section"),
        (job.method.get("layers"), "method.layers", "the result must be a whole model; remove the key"),
        (job.loss != "cross_entropy", "loss", "only the requests of a classifier get labels"),
        (job.learner and job.learner.flower, "learner.flower", "a Flower client cannot read captured examples; write a Learner"),
        (only_new and not data.local, "data.local", "with old_rows: 0 each node has only its own examples; set local: true"),
        (only_new and job.evaluation.where == "central", "evaluation.where", "with old_rows: 0 there is no test set; set where: none"),
    ):
        if given:
            raise ConfigError(f"{key}: this does not go with retraining, because {why}")
