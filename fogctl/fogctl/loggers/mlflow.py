"""A job as a run of MLflow: its file as parameters, its rounds as metrics. Needs the extra foglearn[mlflow]."""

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
from fog_common.system.redaction import redacted
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.states import CANCELLED, FAILED, FINISHED
from fogctl.loggers.base import RoundLogger, Scalar, run_name
from fogctl.show.comparison import settings_of

ENDS: Final = {FINISHED: "FINISHED", FAILED: "FAILED", CANCELLED: "KILLED"}
RUN, NEWEST, ENERGY = "foglearn.run", "foglearn.round", "foglearn.energy_source"
"""Tags: the job, its last round that was written, and how its joules are known."""


@contextmanager
def _explained(uri: str) -> Iterator[None]:
    """Turn any error of MLflow or of a database's driver into a FogError. Neither it nor their logs hold a password of the URI."""
    make = logging.getLogRecordFactory()

    def record(*arguments: Any, **options: Any) -> logging.LogRecord:
        made = make(*arguments, **options)
        made.msg, made.args, made.exc_info = redacted(logging.Formatter().format(made), uri), None, None
        made.exc_text = made.stack_info = None
        return made

    logging.setLogRecordFactory(record)
    try:
        yield
    except Exception as error:
        why = error.message if isinstance(error, MlflowException) else f"{type(error).__name__}: {error}"
        raise FogError(f"--mlflow: {redacted(why, uri)}") from None
    finally:
        logging.setLogRecordFactory(make)


class MlflowLogger(RoundLogger):
    """The run is in the experiment $MLFLOW_EXPERIMENT_NAME, by default `foglearn`. FogError if the store refuses or does not answer."""

    def __init__(self, uri: str, status: JobStatus) -> None:
        self._uri = uri
        os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "2")  # by default a wrong address costs minutes of silence
        with _explained(uri):
            client, title, name = MlflowClient(uri), os.environ.get("MLFLOW_EXPERIMENT_NAME", "foglearn"), run_name(status)
            known = client.get_experiment_by_name(title)
            experiment = client.create_experiment(title) if known is None else known.experiment_id
            runs = client.search_runs([experiment], f"tags.`{RUN}` = '{name}'", max_results=1)
            run = runs[0] if runs else client.create_run(experiment, int(1000 * status.submitted_at), {RUN: name}, status.job)
            self._client, self._run = client, run.info.run_id
            client.log_batch(self._run, params=[Param(key, value) for key, value in settings_of(status.spec).items() if key not in run.data.params])
        super().__init__(f"MLflow run {self._run} of experiment {title}", int(run.data.tags.get(NEWEST, 0)))

    def write(self, scalars: Sequence[Scalar]) -> None:
        with _explained(self._uri):
            self._client.log_batch(self._run, [Metric(each.name, each.value, int(1000 * each.at), each.round) for each in scalars])
            self._client.set_tag(self._run, NEWEST, scalars[-1].round)

    def close(self, status: JobStatus) -> None:
        with _explained(self._uri):
            self._client.set_tag(self._run, ENERGY, status.energy_j.source or "unknown")
            if status.state in ENDS:
                self._client.set_terminated(self._run, ENDS[status.state], int(1000 * (status.ended_at or status.now)))
