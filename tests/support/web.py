"""Runs the web server of `fogctl ui` on a simulated fleet, with a minimal HTTP client for tests of its API."""

import http.client
import json
import threading
from contextlib import closing, contextmanager

from fogctl.web.gateway import ClientPool
from fogctl.web.operations import API_PREFIX, About
from fogctl.web.server import WebServer
from support.operated import spec
from support.serving import ServingWorld
from support.terminal import SimClient


class WebApiClient:
    def __init__(self, server, world=None, pool=None):
        self.server = server
        self.world = world
        self.pool = pool
        """Hold `pool.client()` to change the world while a page is polling."""

    def send(self, method, path, body=None, **headers):
        """Send a request with the server's token, and return (status, decoded JSON or bytes).

        A relative `path` names an operation of the API. In the names of `headers`, `_` stands for `-`, and a header
        whose value is None is left out.
        """
        given_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        headers = {"Authorization": f"Bearer {self.server.access.token}"} | given_headers
        with closing(http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=120)) as connection:
            content = json.dumps(body) if isinstance(body, dict) else body
            connection.request(
                method,
                path if path[0] == "/" else API_PREFIX + path,
                content,
                {k: v for k, v in headers.items() if v is not None},
            )
            response = connection.getresponse()
            self.headers = response.headers
            raw = response.read()
        return response.status, json.loads(raw) if self.headers["content-type"] == "application/json" else raw

    def data(self, name, body=None, **headers):
        status, answer = self.send("POST", name, body, **headers)
        assert status == 200, answer
        return answer["data"]


def busy_world():
    """Return a simulated fleet in which the job `a` has finished, and the job `s` serves version 1 of the model `m`."""
    world = ServingWorld()
    world.submit(spec())
    world.run_to_finish()
    return world.serve()


class _SimulatedPool(ClientPool):
    """Lends one client at a time, because a page sends several requests at once and a simulation has no locks."""

    def __init__(self, world):
        super().__init__(lambda: SimClient(world))
        self._lock = threading.RLock()

    @contextmanager
    def client(self):
        with self._lock, super().client() as client:
            yield client


@contextmanager
def web_server(world, write=True):
    with WebServer(pool := _SimulatedPool(world), About("main", "operator", write)) as server:
        yield WebApiClient(server, world, pool)
