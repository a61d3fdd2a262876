"""Runs RabbitMQ, PostgreSQL and SeaweedFS (an S3 store) as child processes that listen only on loopback.

These servers, the "engines", are what a highly available fleet depends on. The cluster benchmark and tests kill and
restart them. `make test-cluster` installs them into PREFIX.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from fog_common.errors import FogError
from fog_common.system.ports import free_port
from fog_coordinator.shell.config import StoreConfig
from fog_coordinator.shell.journal import count_rows
from fog_coordinator.shell.object_store import open_store
from foglearn.fleet import rabbitmq
from foglearn.fleet.identities import Identities

PREFIX: Final = Path(os.environ.get("CLUSTER_ENGINES") or Path(__file__).parents[3] / "build" / "cluster")
TIMEOUT_S: Final = 120.0


def wait_until(condition: Callable[[], object], description: str, timeout_s: float = TIMEOUT_S) -> float:
    """Poll until `condition` is true, and return the seconds that it took.

    An error of an unreachable service counts as false. After `timeout_s`, raise TimeoutError.
    """
    started_at = time.monotonic()
    last_error = ""
    while True:
        try:
            if condition():
                return time.monotonic() - started_at
        except (OSError, FogError) as error:
            last_error = f": {error}"
        if time.monotonic() > started_at + timeout_s:
            raise TimeoutError(f"{description}: not within {timeout_s:.0f} s{last_error}")
        time.sleep(0.05)


def loopback_hosts(count: int) -> list[str]:
    """Return loopback addresses that stand in for separate machines, so that each server can use its usual port."""
    network = f"127.{random.SystemRandom().randrange(1, 255)}.{os.getpid() % 256}"
    return [f"{network}.{number + 1}" for number in range(count)]


def is_listening(host: str, port: int) -> bool:
    """Return True if the port accepts a connection, and raise OSError otherwise."""
    with socket.create_connection((host, port), 1.0):
        return True


class ServerProcess:
    """A server that can be killed and started again in `folder`.

    `ready` tells whether it accepts requests, and `variables` are its environment. It inherits no variable from this
    process.
    """

    def __init__(
        self,
        folder: Path,
        command: Sequence[object],
        ready: Callable[[], object],
        user: str | None = None,
        **variables: object,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.ready = ready
        self._command = command
        variables |= {"PATH": f"{PREFIX}/bin:/usr/bin:/bin", "HOME": folder, "LANG": "C.UTF-8"}
        self.options: dict[str, Any] = {
            "env": {key: str(value) for key, value in variables.items()},
            "cwd": folder,
            "user": user,
        }
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        if self.process is None:
            command = ["setpriv", "--pdeathsig", "KILL", *map(str, self._command)]
            with (self.folder / "log.txt").open("ab") as log:
                self.process = subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True, **self.options
                )

    def wait(self) -> None:
        """Wait until the server is ready. Raise RuntimeError if it exits."""

        def ready() -> object:
            if self.process is None or self.process.poll() is not None:
                raise RuntimeError(f"{self.folder.name} has ended: {(self.folder / 'log.txt').read_text()[-2000:]}")
            return self.ready()

        wait_until(ready, f"the start of {self.folder.name}")

    def process_tree(self) -> list[psutil.Process]:
        if self.process is None or self.process.poll() is not None:
            return []
        parent = psutil.Process(self.process.pid)
        return [parent, *parent.children(recursive=True)]

    def kill(self) -> None:
        """Send SIGKILL to the server and all its descendants."""
        if self.process is not None:
            self.process.send_signal(signal.SIGSTOP)  # so that it starts no further children
            for process in self.process_tree():
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            self.process.wait()
            self.process = None


def rabbitmq_cluster(lan: Path, hosts: Sequence[str], folder: Path) -> list[ServerProcess]:
    """Return Erlang's port mapper (epmd), followed by a RabbitMQ node for each host. None is started yet.

    `lan` is the folder to which `fogctl broker init` has written the configuration and the certificates.
    """
    port = free_port()
    epmd_variables: dict[str, Any] = {"ERL_EPMD_ADDRESS": ",".join(hosts), "ERL_EPMD_PORT": port}

    def node(host: str) -> ServerProcess:
        node_folder = folder / f"rabbitmq-{host}"
        node_folder.mkdir()
        for file in rabbitmq.node_folder(lan, host).iterdir():
            (node_folder / file.name).write_text(file.read_text().replace(rabbitmq.ETC, str(node_folder)))
        (node_folder / rabbitmq.COOKIE_FILE).rename(node_folder / ".erlang.cookie").chmod(0o400)

        address = f"{{{host.replace('.', ',')}}}"
        # A node connects to the others from its own address, so that a partition can tell whose packets it sees.
        kernel_flags = f"-kernel inet_dist_use_interface {address} inet_dist_connect_options [{{ip,{address}}}]"

        def is_ready() -> bool:
            config = (node_folder / "rabbitmq.conf").read_text()
            listener_ports = re.findall(r"(?m)(?:\d:|ssl.port = )(\d+)$", config)
            return all(is_listening(host, int(listener_port)) for listener_port in listener_ports)

        return ServerProcess(
            node_folder,
            [PREFIX / "lib/rabbitmq/sbin/rabbitmq-server", "-noinput"],
            is_ready,
            # These flags also apply to the short-lived Erlang nodes that RabbitMQ starts.
            ERL_AFLAGS=f"-start_epmd false {kernel_flags}",
            RABBITMQ_ALLOW_INPUT=1,  # makes the start script exec the server instead of forking it
            # This port must be free on all addresses, so it lies below the range that free_port uses.
            RABBITMQ_DIST_PORT=6100 + port % 1000 + hosts.index(host),
            RABBITMQ_SCHEDULER_BIND_TYPE="u",
            RABBITMQ_CONF_ENV_FILE=node_folder / "rabbitmq-env.conf",
            RABBITMQ_CONFIG_FILE=node_folder / "rabbitmq.conf",
            RABBITMQ_ENABLED_PLUGINS_FILE=node_folder / "enabled_plugins",
            RABBITMQ_MNESIA_BASE=node_folder / "data",
            RABBITMQ_LOG_BASE=node_folder,
            **epmd_variables,
        )

    port_mapper = ServerProcess(folder / "epmd", ["epmd"], lambda: is_listening(hosts[0], port), **epmd_variables)
    return [port_mapper, *map(node, hosts)]


def find_postgres() -> str | None:
    """Return the path of PostgreSQL's server, preferring the one in PREFIX. Debian keeps its own off the PATH."""
    folders = [PREFIX / "bin", *sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)]
    return shutil.which("postgres", path=os.pathsep.join(map(str, folders))) or shutil.which("postgres")


def postgresql(folder: Path) -> tuple[ServerProcess, str]:
    """Initialise a database, and return its server (not started yet) and its URL.

    PostgreSQL refuses to run as root. Under root it runs as the user `nobody`, who must be able to reach `folder`.
    """
    if (server := find_postgres()) is None:
        raise FileNotFoundError("PostgreSQL is not installed (apt-get install postgresql)")
    port = free_port()
    user = "nobody" if os.geteuid() == 0 else None
    url = f"postgresql://fog:database-secret@127.0.0.1:{port}/postgres"
    server_process = ServerProcess(
        folder, [server, "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", ""], lambda: count_rows(url), user
    )
    (folder / "password").write_text("database-secret")
    if user:
        shutil.chown(folder, user)
    initdb = [
        str(Path(server).with_name("initdb")),
        "-D",
        "data",
        "-U",
        "fog",
        "--pwfile=password",
        "-A",
        "scram-sha-256",
    ]
    subprocess.run(initdb, check=True, stdout=subprocess.DEVNULL, **server_process.options)
    return server_process, url


def seaweedfs(folder: Path, identities: Identities) -> tuple[ServerProcess, StoreConfig]:
    """Return an S3 server with TLS (not started yet), and the settings for its bucket.

    `identities` is the CA that issues the server's certificate. The first write creates the bucket.
    """
    host = "127.0.0.1"
    ports = {
        f"{part}.port{grpc}": free_port() for part in ("master", "volume", "filer", "s3") for grpc in ("", ".grpc")
    }
    keys = identities.issue("store", "broker", [host])
    config = StoreConfig(
        "s3://fog/models",
        f"https://{host}:{ports['s3.port']}",
        access_key="fog",
        secret_key="store-secret",
        tls_ca=keys.ca,
    )

    def ready() -> bool:
        store = open_store(config, "probe")
        store.write("0" * 64, folder / "s3.json")
        return bool(store.read("0" * 64, 0, 1))

    flags = f"""-dir=. -ip={host} -ip.bind={host} -master.telemetry=false -master.peers=none
        -master.volumeSizeLimitMB=256 -volume.max=64
        -filer.localSocket=filer.sock -s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock"""
    flags += "".join(f" -{name}={port}" for name, port in ports.items())
    server_process = ServerProcess(
        folder,
        ["weed", "server", *flags.split(), f"-s3.cert.file={keys.certificate}", f"-s3.key.file={keys.key}"],
        ready,
    )
    user = {
        "name": "fog",
        "credentials": [{"accessKey": config.access_key, "secretKey": config.secret_key}],
        "actions": ["Admin", "Read", "Write", "List"],
    }
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    return server_process, config


@contextlib.contextmanager
def running(*engines: ServerProcess) -> Iterator[None]:
    """Start the servers and wait until all are ready. Kill them on leaving."""
    try:
        for server_process in engines:
            server_process.start()
        for server_process in engines:
            server_process.wait()
        yield
    finally:
        for server_process in reversed(engines):
            server_process.kill()


@contextlib.contextmanager
def scratch_folder() -> Iterator[Path]:
    """Yield a temporary folder that PostgreSQL's user can traverse. After an error it is kept, with the logs."""
    folder = Path(tempfile.mkdtemp(prefix="foglearn-cluster-"))
    folder.chmod(0o711)
    yield folder
    shutil.rmtree(folder)
