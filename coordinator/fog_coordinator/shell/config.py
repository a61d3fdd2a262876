"""The schema of the coordinator's configuration file.

For example:

    fleet: main
    broker: {host: 10.0.0.5, username: coordinator, password_file: coordinator.password}

Every key has a default, and its docstring says what it does. An unknown key or an invalid value is an error that names
the file, the line and the key.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final, Literal

from msgspec import Meta
from msgspec.structs import replace

from fog_common.bus.base import BrokerConfig
from fog_common.config import Document, read
from fog_common.config.empty_keys import refuse_empty_keys
from fog_common.errors import ConfigError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.pem_files import resolve_pem_paths
from fog_common.ids import Id
from fog_common.system.credentials import resolve_config_path, user_state_dir
from fog_common.urls import REDACTED, without_password
from fog_common.wire.api.access_control import NodeRecord, OperatorRole
from fog_common.wire.types import StrictStruct, WaitSeconds
from fog_coordinator.state.timeouts import Rules

MAX_ADDRESSES: Final = 20
"""Each takes up to three threads, and systemd allows the service 128."""
RESTRICTING_KEYS: Final = ("nodes.*.rights", "operators", "identity", "metrics.host")
"""The keys that would open access if they could be written without a value."""


class Metrics(StrictStruct):
    """Pages for Prometheus: /metrics, /healthz, /readyz."""

    host: str = "127.0.0.1"
    """The address to listen on. The pages have no password, so keep them on loopback or put a proxy with authentication
    in front of them.
    """
    port: Annotated[int, Meta(ge=0, le=65_535)] = 0
    """The port to listen on. `0` turns the pages off."""


class RabbitMQConfig(StrictStruct):
    """RabbitMQ's management API."""

    password: str
    """The password for `username`."""
    username: str = "foglearn_admin"
    """A user with the tag `administrator`."""
    port: Annotated[int, Meta(ge=1, le=65_535)] = 15671
    """The HTTPS port of the API on each of the broker's hosts. The coordinator uses the certificates of `broker` there.
    """
    password_hashes: dict[Id, str] = {}
    """The hash of each device's password, in RabbitMQ's format. `fogctl broker init --device` adds them."""

    def __repr__(self) -> str:
        return f"RabbitMQConfig({self.username})"


class StoreConfig(StrictStruct):
    """Where coordinators share results and the registry's files."""

    url: str
    """`s3://BUCKET[/PREFIX]`, or the absolute path of a shared folder. The bucket or folder must exist. Files lie in it
    as `FLEET/DIGEST`.
    """
    endpoint: str = ""
    """The URL of the S3 service, such as `https://s3.eu-west-1.amazonaws.com`."""
    region: str = "us-east-1"
    """The bucket's region."""
    access_key: str = ""
    """The access key's ID. The coordinator never looks for other credentials, such as instance metadata."""
    secret_key: str = ""
    """The secret for `access_key`."""
    tls_ca: str = ""
    """A PEM file with the CA of the endpoint's certificate, if the system does not trust it. A relative path starts at
    the configuration's folder.
    """
    insecure: bool = False
    """Allow an `http://` endpoint beyond loopback, where the network can read the models."""

    def __repr__(self) -> str:
        return f"StoreConfig({without_password(self.url)})"


class CoordinatorConfig(StrictStruct):
    broker: BrokerConfig = BrokerConfig()
    """How the coordinator connects to the MQTT broker."""
    identity: IdentityConfig | None = None
    """The coordinator's certificate and key. With them new jobs are sealed, unless `broker.insecure` is set."""
    ca_key: str = ""
    """A file with the private key of `identity.ca`. The coordinator needs it to enrol nodes (issue their first
    certificates), renew their certificates and sign the revocation list.
    """
    dynamic_security: bool = False
    """Set this if the broker is mosquitto with its dynamic security plugin. The coordinator then creates one-time users
    for enrolment, and blocks revoked nodes at the broker.
    """
    password_port: Annotated[int, Meta(ge=0, le=65_535)] = 0
    """The port at which nodes enrol: a listener of the broker that uses TLS but asks for no client certificate. `0`
    means `broker.port`.
    """
    certificate_days: Annotated[float, Meta(gt=0, le=36_500)] = 365.0
    """The lifetime in days of the certificates of enrolled nodes. A certificate is renewed after half of its lifetime,
    so a node may be offline for the other half.
    """
    fleet: Id = "main"
    """The name of the fleet. It is part of every MQTT topic, so several fleets can share a broker."""
    state_dir: str = ""
    """The folder for the journal, the results and the registry. If it is empty, the coordinator uses
    `$STATE_DIRECTORY`, which systemd sets, or else `~/.local/state/foglearn/coordinator`.
    """
    journal: str = ""
    """The SQLAlchemy URL of the journal's database. If it is empty, the journal is `journal.sqlite` in `state_dir`.
    Coordinators that share a journal in PostgreSQL (`postgresql://USER:PASSWORD@HOST/DATABASE`) take turns: one leads,
    and the others stand by. Of several servers (`HOST:PORT,HOST:PORT`), they use the first that accepts writes.
    """

    heartbeat_s: WaitSeconds = 5.0
    """The `heartbeat_s` of the fleet's agents, or the longest if they differ. A node counts as offline after three
    missed heartbeats plus 5 s. While it trains on a steady link, `return_s` or two heartbeats, whichever is longer,
    plus 3 s are enough.
    """
    move_after_s: WaitSeconds = 5.0
    """How many seconds after the loss of a node its tasks without data move to a node that holds a replica of their
    checkpoint.
    """
    orphan_after_s: WaitSeconds = 60.0
    """How many seconds after the loss of a node its tasks that never wrote a checkpoint restart from scratch elsewhere.
    The node's data slot then becomes free for another node.
    """
    return_s: WaitSeconds = 10.0
    """How many seconds a round waits for a node with data that has gone offline or whose worker has ended, in case it
    returns with its update. If workers start slowly, the round waits for twice the last start-up time, but at most
    3 s longer, except in `fcddt`.
    """
    finish_s: WaitSeconds = 15.0
    """How many seconds a node with data may take to finish its round when it is draining (handing over its work). Keep
    it below the agents' `drain_s`.
    """
    jobs_per_node: Annotated[int, Meta(ge=1, le=256)] = 1
    """How many jobs may share a node. Further jobs wait in the queue, and serving jobs do not count. Each agent also
    has its own limit, `max_workers`.
    """
    keep_jobs: Annotated[int, Meta(ge=1, le=100_000)] = 200
    """How many ended jobs are kept with their log, history and result. When a job is submitted, the oldest beyond this
    number are deleted. Their versions in the registry stay, and so do jobs with personalised models.
    """
    keep: Annotated[int, Meta(ge=1, le=10_000)] = 5
    """How many recent versions of each model are kept for each operator. An older version is deleted when a new one
    arrives, unless it is tagged or a job needs it.
    """
    methods: tuple[str, ...] = ()
    """Learning methods from installed packages that a job may use (entry points in the group `foglearn.methods`). The
    built-in methods are always allowed.
    """
    nodes: dict[Id, NodeRecord] | None = None
    """The nodes that belong to the fleet, by name. A record overrides what the node's agent announces, and a node
    without a record is shown but gets no tasks. `fogctl node set` adds and changes records while the coordinator runs,
    and its changes override this file.

    Without a value it lists no node. Without this key the fleet is open: every node is admitted with the tier and site
    that it announces.
    """
    operators: dict[Id, OperatorRole] | None = None
    """The role of each operator, by user name at the broker. `read` may see everything except nodes' logs, including
    results and models. `submit` may also submit jobs, push models, manage its own jobs and versions, and read the
    worker logs of its own jobs. `admin` may do everything.

    Without this key, every user whom the broker lets send requests to the coordinator may do everything.
    """
    metrics: Metrics = Metrics()
    """The HTTP pages for Prometheus and health checks: `/metrics`, `/healthz` and `/readyz`."""
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR"] = "INFO"
    """The lowest level of the messages that the coordinator logs."""
    store: StoreConfig | None = None
    """A shared folder or an S3 bucket for results and the registry's files. A standby needs it to serve what the leader
    has stored.
    """
    rabbitmq: RabbitMQConfig | None = None
    """Set this if the broker is RabbitMQ. The coordinator then creates the users of nodes, devices and operators there,
    and blocks revoked ones.
    """
    notify: tuple[str, ...] = ()
    """Up to 20 addresses that get a message for each alarm and for its end, as URLs of Apprise, such as
    `ntfys://HOST/TOPIC`. They need the extra `notify`. See `fogctl docs notifications`.
    """

    def __repr__(self) -> str:
        return f"CoordinatorConfig({self.fleet})"

    @property
    def rules(self) -> Rules:
        return Rules(
            heartbeat_s=self.heartbeat_s,
            move_after_s=self.move_after_s,
            return_s=self.return_s,
            orphan_after_s=self.orphan_after_s,
            finish_s=self.finish_s,
            jobs_per_node=self.jobs_per_node,
            keep_jobs=self.keep_jobs,
            keep=self.keep,
            certificate_s=self.certificate_days * 86_400,
        )


def load_config(path: str | Path) -> CoordinatorConfig:
    """Read and validate the file. A ConfigError names the file, line and key, what was found and what is allowed."""
    try:
        document = read(path)
        _check_addresses(document)
        refuse_empty_keys(document, RESTRICTING_KEYS)
        config = resolve_pem_paths(document.to(CoordinatorConfig), path)
    except ConfigError as error:  # it may quote a misplaced address of `notify`, of which any part can be a token
        for each in (error, *error.others):
            each.args = (re.sub(r"://\S+?(?=['\":]?(\s|$))", f"://{REDACTED}", str(each)),)
        raise
    if conflicting := sorted((config.nodes or {}).keys() & (config.operators or {}).keys()):
        raise ConfigError(f"{path}: operators: {conflicting[0]!r} is a node, too; give the operator a user of its own")
    if config.ca_key and config.identity is None:
        raise ConfigError(f"{path}: ca_key: it needs the section `identity`, which names the CA's certificate")
    if config.rabbitmq is not None and not (config.operators and config.broker.has_tls):
        raise ConfigError(f"{path}: rabbitmq: it needs TLS under `broker:`, and `operators:`, whose users it creates")
    if config.store is not None:
        tls_ca = resolve_config_path(Path(path).parent, config.store.tls_ca)
        config = replace(config, store=replace(config.store, tls_ca=tls_ca))
    if "nodes" in document.root and config.nodes is None:  # as `fogctl broker init` writes it before the first node
        config = replace(config, nodes={})
    return replace(config, ca_key=resolve_config_path(Path(path).parent, config.ca_key))


def _check_addresses(document: Document) -> None:
    """Check the form of `notify` without quoting it."""
    urls = document.root.get("notify", [])
    if not isinstance(urls, list) or len(urls) > MAX_ADDRESSES:
        raise document.error(("notify",), f"expected a list of up to {MAX_ADDRESSES} URLs, each on a line after `- `")
    for key, value in document.root.items():
        if key != "notify" and re.search(r" - \W{0,2}\w+://", str(value)):  # YAML joins them to the value above
            raise document.error((key,), "a list of URLs follows this key; write `notify:` above it, or remove it")


def state_dir(config: CoordinatorConfig, environ: Mapping[str, str] = os.environ) -> Path:
    """Return the coordinator's state folder, without creating it."""
    if config.state_dir:
        return Path(config.state_dir).expanduser()
    if systemd_state_dirs := environ.get("STATE_DIRECTORY"):
        return Path(systemd_state_dirs.split(":")[0])
    return user_state_dir(environ) / "coordinator"
