"""The Python interface to a live fleet. Start with `connect`.

It offers what the CLI fogctl does: submitting jobs, serving models from the coordinator's model registry, and sending
them samples.
"""

from __future__ import annotations

import contextlib
import math
import os
import tempfile
import warnings
from collections.abc import Iterable, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self

from msgspec import Meta
from msgspec.structs import replace

from fog_common.config import convert
from fog_common.errors import ConfigError
from fog_common.wire.api.alarms import WatchStatus
from fog_common.wire.api.data_stats import DataStats
from fog_common.wire.api.datasets import FleetDataset
from fog_common.wire.api.fleet import NodeSummary
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.requests import ListJobs, ListNodes, ListWatches, Ping, ReadLoops, StopLoop, StopWatch
from fog_common.wire.api.retraining import LoopStatus
from fog_common.wire.api.serving import DriftAccepted
from fog_common.wire.data.data_stats import MIN_ROWS
from fog_common.wire.serving.monitoring import DriftState
from fog_learning.core.registry import METHODS
from fog_learning.job.sections import NodeSelector
from foglearn import submission
from foglearn.alarms import Alarms
from foglearn.client import Client
from foglearn.data_stats import READ_TIMEOUT_S, data_stats
from foglearn.drift import accept_drift, read_serving
from foglearn.job_polling import brief_status, serving_warnings
from foglearn.jobfile import JobSource, checked_spec, document_of
from foglearn.jobs import Job
from foglearn.registry import Registry
from foglearn.settings import load_settings

if TYPE_CHECKING:
    from foglearn.answers.stream import Answers
    from foglearn.prediction import Prediction
    from foglearn.sweeps import SweepRun

_Seconds: Any = Annotated[float, Meta(gt=0, le=86_400)]


class Fleet:
    """An open connection to a fleet, from `connect` or `local_fleet`.

    Use it in a `with` block or call `close`, and use it from one thread at a time. Every method raises Unreachable if
    the broker or the coordinator does not answer in time, and Refused if your role (read, submit or admin) does not
    allow the request.

    Attributes:
        models: The coordinator's model registry.
        alarms: The alarms and the machines.
        address: HOST:PORT of the broker.
    """

    def __init__(self, client: Client, opened: contextlib.ExitStack) -> None:
        self._client = client
        self._exit_stack = opened
        self.models = Registry(client)
        self.alarms = Alarms(client)
        self.address = client.settings.broker.address_text

    def __repr__(self) -> str:
        return f"Fleet({self._client.settings.fleet!r} at {self.address})"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. The jobs keep running, unless this is a local fleet, which ends."""
        self._exit_stack.close()

    def submit(
        self,
        job: JobSource,
        *,
        name: str | None = None,
        changes: Mapping[str, Any] | None = None,
        token: str | None = None,
        key: str | os.PathLike[str] | None = None,
        unsigned: bool = False,
    ) -> Job:
        """Check a job and submit it, with the project folder of its Learner. Does not wait for it.

        Args:
            job: A job file, or the same keys as a dict. Relative paths in a dict start at the working directory.
            name: Overrides the job's name.
            changes: Values that replace the job's, by dotted key: `{"train.lr": 0.05, "model.hidden": [256]}`.
            token: An idempotency token of up to 64 characters. Repeating the call with the same token submits no second
                job.
            key: The private key that signs the project; by default that of the settings.
            unsigned: Do not sign the project. It then runs only on nodes that trust its digest.

        Returns:
            The job.

        Raises:
            ConfigError: The job is wrong; the message names the key.
            Refused: A job of this name has not ended.
        """
        spec = self._checked_spec(job, name, changes)
        if token is not None and not 0 < len(token) <= 64:
            raise ConfigError("token: expected 1 to 64 characters")
        submitted = submission.submit(self._client, spec, token, key=Path(key) if key else None, unsigned=unsigned)
        project = spec.get("learner", {}).get("project", "")
        # `serves` says whether jobs of this method serve a model, and do not train one.
        return Job(self._client, submitted.job, METHODS[spec["method"]["name"]].serves, project)

    def train(
        self,
        dataset: str,
        *,
        label: str = "",
        task: str = "",
        name: str = "",
        nodes: str | Iterable[str] = (),
        changes: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> Job:
        """Train a model on a data set of the nodes, and wait until it is in the registry, as `fogctl train` does.

        The task, the model and the evaluation are chosen from the data, and a few lines on standard error say how.

        Args:
            dataset: The name of the data set on the nodes.
            label: The column of a table that the model is to predict.
            task: classes, numbers, anomalies, forecast or boxes; by default the data decides.
            name: The name of the model; by default that of the data set. Training again gives its next version.
            nodes: Only these nodes; by default all that have the data set.
            changes: Values that replace the chosen ones, by dotted key: `{"data.windows.length": 60}`.
            timeout: Seconds after which to stop waiting; by default there is no limit.

        Returns:
            The finished job.

        Raises:
            ConfigError: No node can train on the data, or it does not show what to learn. The message names the
                arguments that would settle it.
            JobFailed: The training failed.
            TimedOut: It has not ended yet. The job keeps running.
        """
        from foglearn.training import announce, choose_job, plain_changes

        chosen = choose_job(
            self._client,
            dataset,
            label=label,
            task=task,
            name=name,
            nodes=_as_list(nodes),
            changes=plain_changes(changes),
        )
        announce(chosen)
        return self.submit(chosen.job).wait(timeout=timeout)

    def plan(
        self,
        job: JobSource,
        *,
        name: str | None = None,
        changes: Mapping[str, Any] | None = None,
        allow_models: Sequence[str] = (),
    ) -> DryRun:
        """Show where a job would run now and what a training step would cost, without submitting it.

        `allow_models` names the Python modules whose code may run here, to measure a custom module that the job cuts.
        The other arguments are those of `submit`.

        Raises:
            ConfigError: The job is wrong.
        """
        spec = self._checked_spec(job, name, changes)
        return submission.plan(self._client, spec, submission.print_note, allow_models)

    def sweep(
        self,
        job: JobSource,
        grid: Mapping[str, Iterable[Any]] | None = None,
        seeds: int = 1,
        *,
        changes: Mapping[str, Any] | None = None,
        parallel: int = 1,
        fresh: bool = False,
    ) -> list[SweepRun]:
        """Run a job on this fleet for each combination of the grid's values, `parallel` at a time, and wait for all.

        The arguments are those of `foglearn.sweep`. A second call reuses the jobs of the first, unless `fresh` is set.

        Raises:
            ConfigError: An argument or one of the jobs is wrong.
        """
        from foglearn.sweeps import grid_points, sweep_on_fleet

        METHODS.allow(self._client.settings.methods)  # enables the plugin learning methods that the settings list
        return sweep_on_fleet(self._client, grid_points(job, grid, seeds, changes), parallel, fresh)

    def _checked_spec(self, job: JobSource, name: str | None, changes: Mapping[str, Any] | None) -> dict[str, Any]:
        METHODS.allow(self._client.settings.methods)  # enables the plugin learning methods that the settings list
        return checked_spec(job, name, changes)

    def job(self, name: str) -> Job:
        """Return the job of this name.

        Raises:
            ConfigError: There is none.
        """
        return Job(self._client, name, brief_status(self._client, name).serving is not None)

    def jobs(self, *, active: bool = False) -> list[Job]:
        """List the jobs, newest first.

        Args:
            active: Only those that have not ended.
        """
        summaries = self._client.ask(ListJobs(active)).jobs
        return [Job(self._client, summary.job, summary.serving is not None) for summary in summaries]

    def nodes(self) -> list[NodeSummary]:
        """List the nodes by name, with the fields of `fogctl node list --json`, such as `node`, `state`, `tier` and
        `datasets`.
        """
        return list(self._client.ask(ListNodes()).nodes)

    def datasets(self) -> list[FleetDataset]:
        """List the data sets on the nodes by name, with the fields of `fogctl data list --json`."""
        from foglearn.datasets import list_datasets

        return list(list_datasets(self._client).datasets)

    def data_stats(
        self,
        name: str,
        *,
        label: str = "",
        nodes: str | Iterable[str] = (),
        min_rows: int = MIN_ROWS,
        format: Mapping[str, Any] | None = None,
        timeout: float = READ_TIMEOUT_S,
    ) -> DataStats:
        """Measure a data set on the nodes that have it. No row leaves a node.

        Args:
            name: The data set.
            label: The column with the label; by default one named label, class, target or y.
            nodes: Ask only these nodes.
            min_rows: A node with fewer rows gives no statistics. At least 10.
            format: Keys of `data.format` in a job file, such as `{"decimal": ","}`.
            timeout: Seconds that a node gets for each of the two passes over its files.

        Returns:
            The fields of `fogctl data stats --json`. A node that gives no statistics is among the `findings`.

        Raises:
            ConfigError: No node has the data set, or an argument is wrong.
        """
        return data_stats(
            self._client, name, label=label, nodes=_as_list(nodes), min_rows=min_rows, format=format, wait_s=timeout
        )

    def serve(
        self,
        model: str,
        *,
        tier: str | Iterable[str] = (),
        site: str | Iterable[str] = (),
        nodes: str | Iterable[str] = (),
        labels: Mapping[str, str] | None = None,
        sources: str | Iterable[str] = (),
        events: str | None = None,
        hold: float | None = None,
        alarm: str | Iterable[str] = (),
        count: str | Iterable[str] = (),
        min_score: float | None = None,
        precision: str = "float32",
        name: str | None = None,
        changes: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> Job:
        """Serve a model from the registry, and wait until the nodes answer. `Job.stop` ends the serving job.

        Args:
            model: NAME:N for version number N, NAME:TAG for a tagged version, or NAME for the newest version that
                was not cancelled or rejected. Skipping one causes a UserWarning.
            tier: The tiers whose nodes serve; by default thing and edge, or all if there are `sources`.
            site: Only nodes of these sites.
            nodes: The nodes by name, in place of `tier`.
            labels: Only nodes with all of these labels.
            sources: The cameras and sensors that feed the model, by their names in the nodes' agent.yaml. Only nodes
                that have one of them serve.
            events: The broker on which the answers for `sources` are published, by its name in agent.yaml.
            hold: Publish only changes that have lasted for this many seconds; by default every answer.
            alarm: The classes that are not good. They raise alarms, as anomalies always do.
            count: The classes that a detector reports for `sources`; by default all.
            min_score: The score from which a detector's box counts for `sources`; by default the model's own.
            precision: float32, float16 or int8. If necessary, a node first converts the version to ONNX.
            name: The job's name; by default serve-NAME.
            changes: Further keys of the serving job, such as `{"method.cut": "auto"}` to split the model between nodes.
            timeout: Seconds after which to stop waiting; by default there is no limit.

        Returns:
            The serving job.

        Raises:
            ConfigError: There is no such version, no node has one of the sources, or an argument is wrong.
            Refused: No node can serve it.
            TimedOut: No node answers yet. The job keeps running.
        """
        select = _selection(tier, site, nodes, labels)
        source_names = list(dict.fromkeys(_as_list(sources)))
        job = submission.serving_job(model, has_sources=bool(source_names))
        source_keys = {"sources": source_names or None, "events": events, "hold_s": hold, "min_score": min_score}
        source_keys["count_classes"] = _as_list(count) or None
        source_keys["alarm_classes"] = _as_list(alarm) or None
        job["method"] |= {key: value for key, value in source_keys.items() if value is not None}
        if select:
            job["nodes"] = {"select": select}
        job["model"]["precision"] = precision
        submitted = submission.start_serving(self._client, self._checked_spec(job, name, changes), timeout_s=timeout)
        if submitted.note:
            warnings.warn(submitted.note, stacklevel=2)
        serving_job = Job(self._client, submitted.job, serves=True).wait(timeout=timeout)
        for text in serving_warnings(brief_status(self._client, submitted.job)):
            warnings.warn(text, stacklevel=2)
        return serving_job

    def stop_serving(self, model: str) -> Job:
        """Stop the job that serves a model, whatever it is called, and return that job.

        Raises:
            ConfigError: No job serves the model.
        """
        from foglearn.serving_jobs import find_serving_job

        job = Job(self._client, find_serving_job(self._client, model).job, serves=True)
        job.stop()
        return job

    def watch(
        self,
        source: str,
        *,
        name: str = "",
        learn: float | None = None,
        tier: str | Iterable[str] = (),
        site: str | Iterable[str] = (),
        nodes: str | Iterable[str] = (),
        labels: Mapping[str, str] | None = None,
        events: str | None = None,
        hold: float | None = None,
        notify_provisional: bool = False,
        changes: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> WatchStatus:
        """Record a sensor or a camera, train on it, serve the model and go on learning, as `fogctl watch` does.

        It waits until the first model answers. The coordinator does the work, and goes on until `stop_watch`.

        Args:
            source: Its name in the nodes' agent.yaml.
            name: The name of the model; by default that of the source.
            learn: The seconds for which each machine is learned; by default a week.
            tier: Only nodes of these tiers; by default all that have the source, now or later.
            site: Only nodes of these sites.
            nodes: The nodes by name, in place of `tier`.
            labels: Only nodes with all of these labels.
            events: The broker on which the events are published, by its name in agent.yaml.
            hold: The seconds for which an anomaly must last; by default 2, and none for a folder or for parts.
            notify_provisional: Send messages also for the alarms of a machine that is still learning.
            changes: Keys of the training job, such as `{"data.features": ["flow"]}`.
            timeout: Seconds after which to stop waiting; by default there is no limit. With 0 it returns at once.

        Raises:
            ConfigError: No node has the source, or an argument is wrong.
            JobFailed: A problem holds the watch up. It goes on once that is mended.
            TimedOut: No model answers yet. The watch goes on.
        """
        from foglearn.training import plain_changes
        from foglearn.watching import follow_watch, require_served, watch_request

        request = watch_request(
            self._client,
            source,
            name=name,
            learning_s=learn,
            events=events or "",
            hold_s=hold,
            nodes=convert(_selection(tier, site, nodes, labels), NodeSelector),
            changes=plain_changes(changes),
            notify_provisional=notify_provisional,
            log=submission.print_note,
        )
        watch = follow_watch(self._client, self._client.ask(request), timeout)
        if timeout != 0:
            require_served(watch)
        for text in watch.problems:
            warnings.warn(text, stacklevel=2)
        return watch

    def watches(self) -> dict[str, WatchStatus]:
        """Return what each watch does or waits for, by the name of its model."""
        return {watch.model: watch for watch in self._client.ask(ListWatches()).watches}

    def stop_watch(self, name: str) -> WatchStatus:
        """Stop the watch with this model or source. The model and the alarms stay.

        Raises:
            ConfigError: There is no such watch.
        """
        return self._client.ask(StopWatch(name))

    def start_loop(
        self,
        loop: JobSource,
        *,
        changes: Mapping[str, Any] | None = None,
        key: str | os.PathLike[str] | None = None,
        unsigned: bool = False,
    ) -> LoopStatus:
        """Start a retraining loop, in which the coordinator retrains a served model as labels arrive.

        If the model has a loop already, its settings are replaced.

        Args:
            loop: The name of a served model, whose own job is then reused. Or else a YAML file with the loop's
                settings, or the same keys as a dict.
            changes: Values that replace the loop's, by dotted key, such as `{"gate.promote": "auto"}`.
            key: As in `submit`.
            unsigned: As in `submit`.

        Returns:
            What the loop does or waits for.

        Raises:
            ConfigError: The file is wrong; the message names the key.
            Refused: The model is not served or cannot be retrained, or no node captures its requests.
        """
        from foglearn.loops import names_model, read_loop, start_loop_of, submit_loop, with_changes

        key_path = Path(key) if key else None
        if isinstance(loop, str) and names_model(loop):
            return start_loop_of(self._client, loop, changes or {}, key=key_path, unsigned=unsigned)
        return submit_loop(self._client, read_loop(with_changes(document_of(loop), changes or {})), key_path, unsigned)

    def loops(self) -> dict[str, LoopStatus]:
        """Return the loops by model name, each with its last cycles."""
        return {loop.model: loop for loop in self._client.ask(ReadLoops()).loops}

    def stop_loop(self, model: str) -> LoopStatus:
        """Stop a model's loop, and end its cycle if one is under way.

        Raises:
            ConfigError: The model has no loop.
        """
        return self._client.ask(StopLoop(model))

    def drift(self, model: str) -> dict[str, DriftState]:
        """Return the drift of a served model on each node that answers requests and measures it.

        Raises:
            ConfigError: No job serves the model.
        """
        _, serving = read_serving(self._client, model)
        return {server.node: server.drift for server in serving.nodes if server.drift is not None}

    def accept_drift(self, model: str, *, nodes: Sequence[str] = (), forget: bool = False) -> DriftAccepted:
        """Tell nodes that the present inputs of a served model are normal, and wait until they have confirmed it.

        Args:
            model: The name of the model.
            nodes: The nodes to tell. The default is those that report changed inputs, without those that report a
                black or frozen camera or a stuck sensor.
            forget: The nodes learn anew what is normal, instead of adding the present inputs to it.

        Returns:
            The `nodes` that have carried it out, and why others were `skipped`.

        Raises:
            ConfigError: No job serves the model, or it has no such node.
            Refused: A named node is offline, does not measure drift, or needs an upgrade. No node is told then.
            TimedOut: A node has not confirmed it within two minutes.
        """
        job, _ = read_serving(self._client, model)
        return accept_drift(self._client, job, _as_list(nodes), forget)

    def infer(self, model: str, rows: Any, *, node: str = "", timeout: float = 10.0) -> Prediction:
        """Send samples to a served model. The requests go through the broker, so the nodes need not be reachable from
        here.

        Args:
            model: NAME for the version that is served, or NAME:N or NAME:TAG.
            rows: Raw, unscaled samples along the first axis: an array, a tensor or nested lists. A model of a table
                also takes a DataFrame or a dict of its columns by name, with strings, booleans, times, and None for a
                missing value. A model with several inputs takes a dict of them by name. One that was trained on image
                files, or declares an image or a sound, takes a list of the files' paths or contents, and a text model a
                list of texts.
            node: Ask only this node; by default any, and the next if it fails.
            timeout: Seconds for each request including retries. A request has at most 256 samples, or 1 024 rows of a table.

        Returns:
            The outputs for all samples. Its `warnings`, such as of an unknown word, are also issued as Python warnings.
                For the photos of a detector, its `boxes` has the objects in each.

        Raises:
            ConfigError: No job serves the model, or the samples do not fit it.
            JobFailed: The model failed on these samples.
            TimedOut: No node answered in time.
        """
        if find_spec("numpy") is None:
            raise ConfigError("infer needs numpy: pip install numpy")
        from foglearn.inference import InferenceClient
        from foglearn.prediction import Asker, input_arrays, names_its_columns

        timeout = convert(timeout, _Seconds, key="timeout")
        served = InferenceClient.for_samples(self._client, model, node)
        arrays, by_name = input_arrays(rows, served.signature), names_its_columns(rows, served.signature)
        prediction = Asker(served, deadline_s=timeout).predict(arrays, by_name)
        for text in prediction.warnings:
            warnings.warn(f"{model}: {text}", stacklevel=2)
        return prediction

    def predict(self, model: str, *files: str | Path, node: str = "", timeout: float = 10.0) -> Answers:
        """Send the samples in files to a served model, as `fogctl infer` does.

        The arguments and errors are those of `infer`, and the files and answers those of `foglearn.predict`.
        """
        from foglearn.answers.stream import AnswerOptions, Answers
        from foglearn.inference import InferenceClient

        options = AnswerOptions(deadline_s=convert(timeout, _Seconds, key="timeout"))
        return Answers(InferenceClient.for_samples(self._client, model, node), [*map(str, files)], options)


def connect(
    broker: str | None = None,
    *,
    fleet: str | None = None,
    user: str | None = None,
    password_file: str | os.PathLike[str] | None = None,
    config: str | os.PathLike[str] | None = None,
    timeout: float = 10.0,
) -> Fleet:
    """Connect to a fleet with the settings of fogctl: arguments win over the environment, which wins over fogctl.yaml.

    Args:
        broker: HOST[:PORT], or $FOGLEARN_BROKER; by default 127.0.0.1:1883.
        fleet: The fleet's name on that broker, or $FOGLEARN_FLEET.
        user: Your user at the broker, or $FOGLEARN_USER.
        password_file: A file with its password, or $FOGLEARN_PASSWORD_FILE.
        config: The settings, with TLS and your identity, or $FOGLEARN_CONFIG; by default
            ~/.config/foglearn/fogctl.yaml.
        timeout: Seconds to wait for the connection, and for each answer.

    Returns:
        The open connection.

    Raises:
        ConfigError: The settings are wrong.
        Unreachable: The broker or the coordinator does not answer.
        Refused: The broker does not accept you.
    """

    def argument_or_env(value: str | os.PathLike[str] | None, variable: str) -> str | None:
        if value is not None:
            return os.fspath(value)
        return os.environ.get(f"FOGLEARN_{variable}") or None

    client_settings = load_settings(
        argument_or_env(config, "CONFIG"),
        broker=argument_or_env(broker, "BROKER"),
        fleet=argument_or_env(fleet, "FLEET"),
        user=argument_or_env(user, "USER"),
        password_file=argument_or_env(password_file, "PASSWORD_FILE"),
    )
    with contextlib.ExitStack() as exit_stack:
        client = exit_stack.enter_context(Client(client_settings, timeout_s=convert(timeout, _Seconds, key="timeout")))
        client.ask(Ping())
        return Fleet(client, exit_stack.pop_all())


def local_fleet(
    nodes: int = 4,
    *,
    folder: str | os.PathLike[str] | None = None,
    datasets: Mapping[str, str | os.PathLike[str]] | None = None,
    allow_models: Iterable[str] = (),
    broker: Literal["auto", "mosquitto", "embedded"] = "auto",
) -> Fleet:
    """Start a fleet on this machine for trying things, and connect to it.

    Its processes end when it is closed, or with your program.

    Args:
        nodes: The number of agents with data, 1 to 64, in addition to a broker, a coordinator and one cloud agent.
        folder: Keeps state and logs there; by default they go into a temporary folder that is deleted at the end.
        datasets: The path of each data set that the agents have, by name.
        allow_models: Installed modules of your own that jobs may run. Projects that you submit through this fleet are
            trusted.
        broker: "auto" takes mosquitto if it is installed, otherwise the embedded broker of `foglearn[demo]`.

    Returns:
        The open connection, once all nodes are online.

    Raises:
        ConfigError: An argument is wrong, or there is no broker.
        JobFailed: A process of the fleet has ended; the message has the last lines of its log.
    """
    from foglearn.fleet.local_fleet import LocalFleet

    node_count_type: Any = Annotated[int, Meta(ge=1, le=64)]
    broker_kind_type: Any = Literal["auto", "mosquitto", "embedded"]
    nodes = convert(nodes, node_count_type, key="nodes")
    broker = convert(broker, broker_kind_type, key="broker")
    shared_options = {"methods": list(load_settings(os.environ.get("FOGLEARN_CONFIG")).methods)}
    dataset_paths = {name: str(Path(path).expanduser().resolve()) for name, path in (datasets or {}).items()}
    agent_options = shared_options | {
        "allow_models": _as_list(allow_models),
        "datasets": dataset_paths,
    }
    with contextlib.ExitStack() as exit_stack:
        if not folder:
            temporary_folder = tempfile.TemporaryDirectory(prefix="foglearn-", ignore_cleanup_errors=True)
            folder = exit_stack.enter_context(temporary_folder)
        fleet_folder = Path(folder)
        running_fleet = LocalFleet(
            fleet_folder.expanduser().resolve(),
            nodes,
            broker=broker,
            agent_options=agent_options,
            coordinator_options=shared_options,
        )
        exit_stack.enter_context(running_fleet)
        # The lambda discards the notes that are given while the coordinator is silent.
        with running_fleet.client_without_timeout(lambda text: None) as startup_client:
            running_fleet.wait_for_nodes(startup_client, nodes + 1, math.inf)  # including the cloud agent
        client = Client(
            replace(startup_client.settings, methods=tuple(shared_options["methods"])),
            timeout_s=60.0,
            watchdog=lambda silent_s: running_fleet.check_alive(),  # ends a wait if a process has exited
        )
        return Fleet(exit_stack.enter_context(client), exit_stack.pop_all())


def _as_list(names: str | Iterable[str]) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def _selection(
    tier: str | Iterable[str], site: str | Iterable[str], nodes: str | Iterable[str], labels: Mapping[str, str] | None
) -> dict[str, Any]:
    if tier and nodes:
        raise ConfigError("nodes= names the nodes, whatever their tier; leave tier= out")
    selectors = {"tier": tier, "site": site, "names": nodes}
    select: dict[str, Any] = {key: _as_list(value) for key, value in selectors.items() if value}
    if labels:
        select["labels"] = labels
    return select
