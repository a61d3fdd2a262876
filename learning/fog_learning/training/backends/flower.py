"""Finds out what the server side (ServerApp) of an app for the Flower framework asks for.

A job can run a Flower app's clients, but aggregates with its own server. So this module asks the child process that
runs the user's code (the Learner's process) for the ServerApp's settings, such as its aggregation strategy. The design
is explained in architecture decision record 80.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import UNSET, UnsetType

from fog_common.disclosure import public
from fog_common.errors import ConfigError, OpError
from fog_common.wire.data.inputs import FlowerStrategy
from fog_learning.job.sections import JobFile
from fog_learning.validation.flower_app import ServerAppInfo, read_server_app_info, server_warnings


class FlowerServer:
    """Reads the settings of a Flower ServerApp, and warns about those that the job ignores.

    It does nothing in a job without a Flower app. Its texts come from the app's code and not from training data, so
    they are marked `public`, which lets them leave the node.
    """

    def __init__(self, job: JobFile, warn: Callable[[str], None]) -> None:
        self._job = job
        self._warn = warn
        self._server_side: ServerAppInfo | None = None

    @property
    def strategy(self) -> FlowerStrategy | UnsetType:
        """The app's strategy, as this node reports it to the coordinator."""
        if self._server_side is None:
            return UNSET
        return self._server_side.built_in_strategy or FlowerStrategy("FedAvg")

    def read_from_app(
        self, call: Callable[..., tuple[dict[str, Any], Any]], node_count: int, job_started: bool
    ) -> None:
        """Fetch the ServerApp's settings once, through `call`, which sends a request to the Learner's process.

        Raises:
            OpError: The app cannot run in this job.
        """
        if self._server_side is not None or self._job.learner is UNSET or not self._job.learner.flower:
            return
        client_module = self._job.learner.flower.partition(":")[0]
        # Have the process run the named function, which takes no arrays.
        reply, _ = call(
            "function",
            {"arrays": {}},
            function="fog_learning.training.flower.client:server_side",
            arguments={"client": client_module},
        )
        try:
            self._server_side = read_server_app_info(self._job, reply["value"], node_count)
        except ConfigError as error:
            raise OpError(public(str(error))) from None
        self.report_warnings(job_started)

    def report_warnings(self, job_started: bool) -> None:
        """Warn about ignored settings. Once the job has started, the coordinator cannot add the app's strategy."""
        if self._server_side is None:
            return
        for text in server_warnings(self._job, self._server_side, job_started):
            self._warn(public(text))
