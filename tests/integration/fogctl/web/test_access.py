"""Who gets an answer from the server of `fogctl ui`."""

import http.client
import ssl
from contextlib import closing
from copy import deepcopy
from pathlib import Path
from unittest import mock

import pytest

from fog_common.errors import ConfigError
from fog_coordinator.security.operators import Operators
from fog_sim.coordinator import USER
from fogctl.web.access import read_token
from fogctl.web.operations import OPERATIONS, UNEXPOSED_REQUESTS, About
from fogctl.web.server import ListenOptions, WebServer
from foglearn.fleet.identities import Identities
from support.cli import JOB
from support.web import WebApiClient, busy_world, web_server

TOKEN = "0123456789abcdef"
ABOUT = About("main", "operator", write=True)


@pytest.fixture(scope="module")
def api():
    with web_server(busy_world()) as api:
        yield api


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({"Authorization": None}, 401),
        ({"Authorization": "Bearer "}, 401),
        ({"Authorization": "Bearer wröng"}, 401),
        ({"Origin": "http://other.invalid"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
        ({"Host": "other.invalid", "Origin": "http://other.invalid"}, 403),
        ({"Host": "127.0.0.1.other.invalid"}, 403),
    ],
    ids=str,
)
def test_an_unauthorised_request_reaches_no_operation_by_any_method(api, headers, expected):
    with mock.patch.object(api.world.coordinator, "reply") as asked:
        for name in OPERATIONS.keys() - {"login"}:
            for method in ("GET", "POST", "DELETE", "OPTIONS"):
                status, answer = api.send(method, name, **headers)
                assert (
                    status == expected
                    and api.server.access.token not in str(answer)
                    and "access-control-allow-origin" not in api.headers
                )
    assert not asked.called


def test_without_write_no_change_reaches_the_coordinator():
    with WebServer(gateway := mock.Mock(), About("main", "operator")) as server:
        refused = {
            name
            for name in OPERATIONS
            if OPERATIONS[name].writes and WebApiClient(server).send("POST", name, {})[0] == 403
        }
    changing = {name for name, each in OPERATIONS.items() if getattr(each.arguments, "required_role", "read") != "read"}
    assert refused >= changing | {"serve", "jobfile.submit", "file.store"} and not gateway.mock_calls


def test_the_role_read_changes_nothing_and_sees_no_worker_log(api, monkeypatch):
    coordinator = api.world.coordinator
    monkeypatch.setattr(coordinator.core, "operators", Operators({USER: "read"}))
    monkeypatch.setattr(coordinator.core.job_table["a"].job, "user", "ben")
    assert api.data("ping")["role"] == "read"
    before = deepcopy(coordinator.rows)
    for name, body in {
        "jobfile.submit": {"text": JOB},
        "job.stop": {"job": "s"},
        "node.drain": {"node": "node-1"},
        "node.set": {"node": "node-1", "labels": {"a": "b"}},
        "rollout": {"job": "s", "model": "m:1"},
        "file.store": b"content",
        "job.worker_log": {"job": "a", "node": "node-1"},
    }.items():
        assert api.send("POST", name, body)[0] == 403, name
    assert {table for table, rows in coordinator.rows.items() if rows != before.get(table)} == {"audit"}


def test_there_is_no_route_to_keys_or_to_other_files(api):
    for path in (*(kind.command for kind in UNEXPOSED_REQUESTS), "/../app.py", "/%2e%2e/access.py", "/vendor/"):
        assert api.send("GET", path)[0] == api.send("POST", path)[0] == 404
    assert api.send("GET", "/", Authorization=None)[0] == 200
    assert "default-src 'self'" in api.headers["content-security-policy"] and "set-cookie" not in api.headers


def test_a_link_signs_in_once(api):
    code = {"code": api.server.link.partition("#code=")[2]}
    assert api.send("POST", "login", code, Origin="http://other.invalid")[0] == 403
    assert api.data("login", code, Authorization=None) == {"token": api.server.access.token}
    assert api.send("POST", "login", code)[0] == 401


@pytest.mark.parametrize("files", [{}, {"token_file": Path("t")}, {"tls_cert": Path("c"), "tls_key": Path("k")}])
@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", "gateway"])
def test_listening_beyond_loopback_needs_tls_and_a_token_file(host, files):
    with pytest.raises(ConfigError, match="beyond loopback"):
        ListenOptions(host, **files)


def test_with_tls_the_server_answers_only_under_the_names_of_its_certificate(tmp_path):
    files = Identities(tmp_path, "main").issue("web", "broker", ["127.0.0.1", "fleet.invalid"])
    (token := tmp_path / "token").write_text(TOKEN)
    with pytest.raises(ConfigError, match="--tls-key"):
        WebServer(None, ABOUT, ListenOptions(tls_cert=Path(files.certificate), tls_key=token))
    with WebServer(
        None, ABOUT, ListenOptions(token_file=token, tls_cert=Path(files.certificate), tls_key=Path(files.key))
    ) as server:
        assert server.link == f"https://127.0.0.1:{server.port}/" and not server.access.redeem_code("")
        for host, status in (("fleet.invalid", 200), ("other.invalid", 403)):
            with closing(
                http.client.HTTPSConnection(
                    "127.0.0.1", server.port, context=ssl.create_default_context(cafile=files.ca)
                )
            ) as connection:
                connection.request(
                    "GET",
                    "/api/v1/about",
                    headers={"Host": host, "Origin": f"https://{host}", "Authorization": f"Bearer {TOKEN}"},
                )
                assert connection.getresponse().status == status
        with pytest.raises(ConfigError, match="another --port"):
            WebServer(None, ABOUT, ListenOptions(port=server.port))


def test_a_token_file_is_read_in_common_encodings_and_never_quoted(tmp_path):
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        (file := tmp_path / "token").write_text(f"{TOKEN}\r\n", encoding)
        assert read_token(file) == TOKEN
    file.write_text("hunter2")
    with pytest.raises(ConfigError, match="16 to 512") as error:
        read_token(file)
    assert "hunter2" not in str(error.value)
