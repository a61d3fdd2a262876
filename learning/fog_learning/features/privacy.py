"""The validation rules for job files that secure aggregation and differential privacy share.

Rows "move" if training examples are sent from one node to another.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_learning.features.feature import Conflict
from fog_learning.features.participation import uses_importance_sampling
from fog_learning.job.sections import JobFile

_MOVING_ROWS_REASON: Final = "rows that move reveal more than any update; remove the section"
NODE_EXPOSURE_CONFLICTS: Final = (
    Conflict("data.shared", _MOVING_ROWS_REASON),
    # Rows that arrive during the job may be passed on. A job that also shares rows gets only the error above.
    Conflict("data.arrive", _MOVING_ROWS_REASON, lambda job: job.data.arrive and not job.data.shared),
    Conflict("privacy.share_samples", "a neighbour could inherit a node's rows and checkpoints; remove the key"),
    Conflict("method.local_steps: auto", "auto reads each node's loss; give a number"),
    Conflict("adaptation", "it reports each node's own metrics; remove the section"),
    Conflict("own_models.to: result", "a personalised model tells of one node; set to: nodes"),
    Conflict(
        "participation.by: importance",
        "it needs the length of each update; choose random or fair",
        uses_importance_sampling,
    ),
)
"""Settings that would reveal something about a single node by other means than its update."""
UPDATE_EXPOSURE_CONFLICTS: Final = (
    Conflict(
        "checkpoint.every_s",
        "a crash would repeat rounds, and two results of one round reveal an update; remove the key",
    ),
    # This section makes the rounds asynchronous.
    Conflict("rounds", "the updates of a round must begin from the same weights; remove the section"),
    Conflict("stragglers.late: accept", "a late update would count on its own; set late: drop"),
    # With this key, a radio link decides which nodes may send.
    Conflict("participation.grants", "the link would choose and garble single updates; remove the key"),
)
"""Settings that defeat any feature that hides an update among the others of its round."""


def check_secret_seeds(job: JobFile) -> None:
    """Refuse `privacy.secret_seeds` in a job without user code to seed: a Learner trains, a Strategy aggregates."""
    if job.privacy.secret_seeds and job.learner is UNSET and job.strategy is UNSET:
        raise ConfigError(
            "privacy.secret_seeds: it protects the noise of a Learner or a Strategy, "
            "and the job has neither; use privacy.dp"
        )
