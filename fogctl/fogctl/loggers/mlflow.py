"""Logs a training job as an MLflow run, with the job file's settings as parameters and its rounds as metric steps.

The run is found again by a tag, so a logger that is restarted continues where it stopped. This needs the pip extra
foglearn[mlflow].
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from mlflow import MlflowClient
from mlflow.entities import Metric, Param
from mlflow.exceptions import MlflowException

from fog_common.errors import FogError
from fog_common.system.redaction import redact_url_secrets
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.states import CANCELLED, FAILED, FINISHED
from fogctl.loggers.base import RoundLogger, Scalar, run_name
from fogctl.show.comparison import flatten_settings

RUN_STATUS_BY_STATE: Final = {FINISHED: "FINISHED", FAILED: "FAILED", CANCELLED: "KILLED"}
RUN_TAG: Final = "foglearn.run"
"""The tag that holds the run's unique name."""
LAST_ROUND_TAG: Final = "foglearn.round"
ENERGY_SOURCE_TAG: Final = "foglearn.energy_source"
"""The tag that says where the job's energy values come from.

It is `measured` (a sensor), `fitted` (a sensor with a linear correction) or `modelled` (an estimate without a sensor).
"""


@contextmanager
def _redacted_errors(uri: str) -> Iterator[None]:
    """Turn any error of MLflow or a database driver into a FogError, which fogctl prints as one line.

    The password in the tracking URI is removed from that error and from all log records.
    """
    original_factory = logging.getLogRecordFactory()

    def redacting_factory(*arguments: Any, **options: Any) -> logging.LogRecord:
        log_record = original_factory(*arguments, **options)
        log_record.msg = redact_url_secrets(logging.Formatter().format(log_record), uri)
        # The message now includes the arguments and the traceback, whose originals may hold the password.
        log_record.args = log_record.exc_info = None
        log_record.exc_text = log_record.stack_info = None
        return log_record

    logging.setLogRecordFactory(redacting_factory)
    try:
        yield
    except Exception as error:
        reason = error.message if isinstance(error, MlflowException) else f"{type(error).__name__}: {error}"
        raise FogError(f"--mlflow: {redact_url_secrets(reason, uri)}") from None
    finally:
        logging.setLogRecordFactory(original_factory)


class MlflowLogger(RoundLogger):
    """Logs to a run in the experiment $MLFLOW_EXPERIMENT_NAME, which defaults to `foglearn`.

    Its methods raise FogError if the tracking store refuses a request or does not answer.
    """

    def __init__(self, uri: str, status: JobStatus) -> None:
        self._uri = uri
        # With MLflow's default number of retries, a wrong address would cause minutes of silence.
        os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "2")
        with _redacted_errors(uri):
            client = MlflowClient(uri)
            experiment_name = os.environ.get("MLFLOW_EXPERIMENT_NAME", "foglearn")
            name = run_name(status)
            existing = client.get_experiment_by_name(experiment_name)
            experiment_id = client.create_experiment(experiment_name) if existing is None else existing.experiment_id
            runs = client.search_runs([experiment_id], f"tags.`{RUN_TAG}` = '{name}'", max_results=1)
            if runs:
                run = runs[0]
            else:
                run = client.create_run(experiment_id, int(1000 * status.submitted_at), {RUN_TAG: name}, status.job)
            self._client = client
            self._run_id = run.info.run_id
            settings = flatten_settings(status.spec)  # `spec` is the content of the job file
            new_params = [Param(key, value) for key, value in settings.items() if key not in run.data.params]
            client.log_batch(self._run_id, params=new_params)
        last_logged_round = int(run.data.tags.get(LAST_ROUND_TAG, 0))
        super().__init__(f"MLflow run {self._run_id} of experiment {experiment_name}", last_logged_round)

    def write(self, scalars: Sequence[Scalar]) -> None:
        with _redacted_errors(self._uri):
            self._client.log_batch(
                self._run_id,
                [Metric(scalar.name, scalar.value, int(1000 * scalar.timestamp), scalar.round) for scalar in scalars],
            )
            self._client.set_tag(self._run_id, LAST_ROUND_TAG, scalars[-1].round)

    def close(self, status: JobStatus) -> None:
        with _redacted_errors(self._uri):
            self._client.set_tag(self._run_id, ENERGY_SOURCE_TAG, status.energy_j.source or "unknown")
            if status.state in RUN_STATUS_BY_STATE:
                ended_at_ms = int(1000 * (status.ended_at or status.now))
                self._client.set_terminated(self._run_id, RUN_STATUS_BY_STATE[status.state], ended_at_ms)
