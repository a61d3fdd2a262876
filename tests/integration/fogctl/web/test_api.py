"""The HTTP API against `--json` and against its own OpenAPI document."""

import asyncio
import json
import random
from collections import Counter
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
from jsonschema import Draft202012Validator

from fog_common.errors import ConfigError
from fogctl.session import Session
from fogctl.web.app import POLL_PERIOD_S, ResponseCache
from fogctl.web.openapi import openapi_document
from fogctl.web.operations import API_PREFIX, MAX_JSON_BYTES, OPERATIONS
from fogctl.web.workflows import HUB_MODELS
from support.cli import JOB, run
from support.operated import spec
from support.terminal import SimClient
from support.web import busy_world, web_server

COMPONENTS = openapi_document()["components"]


@pytest.fixture(scope="module")
def api():
    with web_server(busy_world()) as api:
        yield api


def validator(part):
    return Draft202012Validator({**part["content"]["application/json"]["schema"], "components": COMPONENTS})


@pytest.mark.parametrize(
    ("path", "command"),
    {
        "job.status?job=a": "job status a",
        "job.status?job=s": "job status s",
        "job.list": "job list",
        "job.logs?job=a": "job logs a",
        "node.list": "node list",
        "node.show?node=node-1": "node show node-1",
        "model.list": "model list",
        "model.show?model=m": "model show m",
        "rollout.status?model=m": "rollout m",
        "topology?job=a": "topology a",
        "device.list": "device list",
        "audit": "audit",
        "job.status?job=b": "job status b",
    }.items(),
)
def test_a_response_body_equals_the_json_output_of_the_command(api, path, command, capsys, monkeypatch):
    monkeypatch.setattr(Session, "client", lambda *_, **__: SimClient(api.world))
    assert api.send("GET", path)[1] == json.loads(run(capsys, *command.split(), "--json")[1])


def test_the_flattened_replies_match_the_openapi_document(api):
    assert api.send("GET", "openapi.json")[1] == json.loads(json.dumps(openapi_document()))
    for path in ("top", "job.status?job=a", "job.result?job=a"):
        validator(openapi_document()["paths"][API_PREFIX + path.partition("?")[0]]["get"]["responses"]["200"]).validate(
            api.send("GET", path)[1]
        )


def test_the_nodes_bytes_add_up_to_those_of_the_job(api):
    usage, sent = api.data("topology", {"job": "a"})["usage"].values(), api.data("job.status", {"job": "a"})["bytes"]
    assert (
        sum(node["sent_bytes"] for node in usage) == sent["total"]
        and sum(node["up_bytes"] for node in usage) == sent["up"] > 0
    )


def test_an_idempotency_key_submits_once_and_the_change_shows_at_once(api):
    before = len(api.send("GET", "job.list")[1]["data"]["jobs"])
    assert [api.data("jobfile.submit", {"text": JOB}, Idempotency_Key="k")["repeated"] for _ in range(2)] == [
        False,
        True,
    ]
    assert len(api.send("GET", "job.list")[1]["data"]["jobs"]) == before + 1


def test_a_mistake_in_a_job_file_is_reported_with_its_line(api):
    for text, words in (("train: {lrr: 1}", "did you mean 'lr'"), ("\tseed: 1", "tabs")):
        found = api.data("jobfile.check", {"text": JOB + text})
        assert (found["line"], found["plan"]) == (4, None) and words in found["problem"]


def test_a_job_file_cannot_ship_the_servers_folders(api, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text("class Mine: ...")
    for section in (
        'learner: {import: "mine:Mine"}',
        'learner: {import: "x:Y", project: .}',
        "model: {name: pretrained, source: ./}",
    ):
        status, answer = api.send(
            "POST",
            "jobfile.submit",
            {"text": "name: x\nmethod: {name: fedavg}\nevaluation: {where: federated}\n" + section},
        )
        assert status == 400 and "use `fogctl submit`" in answer["error"]["message"]


def photo_job(source):
    model = f"model: {{name: ridge, source: {source}, classes: 3}}"
    return f"name: washers\nmethod: {{name: fedavg}}\n{model}\ndata: {{name: washers}}\n"


def test_a_job_file_may_name_a_model_that_foglearn_chooses_which_only_submitting_fetches(api, monkeypatch):
    fetched = []

    def fetch(model, *_):
        fetched.append(model["source"])
        raise ConfigError("the hub is out of reach")

    monkeypatch.setattr("foglearn.pretrained.export_base", fetch)
    for source in HUB_MODELS:
        found = api.data("jobfile.check", {"text": photo_job(source)})
        assert found["problem"] == "" and f"{source} is prepared when you submit" in found["waits"]
    assert fetched == []
    _, answer = api.send("POST", "jobfile.submit", {"text": photo_job("facebook/dinov2-small")})
    assert fetched == ["facebook/dinov2-small"] and "out of reach" in answer["error"]["message"]


@pytest.mark.parametrize(
    "source", ["ours/private", "facebook/dinov2-small@main", "facebook/dinov2-small/..", "../base", "[a]", "5"]
)
def test_any_other_source_of_a_model_is_refused_with_its_line(api, source):
    found = api.data("jobfile.check", {"text": photo_job(source)})
    assert found["line"] == 3 and "downloads only facebook/dinov2-small and" in found["problem"]
    assert api.send("POST", "jobfile.submit", {"text": photo_job(source)})[0] == 400


def test_a_folder_with_the_name_of_a_permitted_model_is_not_read(api, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "facebook/dinov2-small").mkdir(parents=True)
    status, answer = api.send("POST", "jobfile.submit", {"text": photo_job("facebook/dinov2-small")})
    assert status == 400 and "is a folder where `fogctl ui` runs" in answer["error"]["message"]


def test_files_are_uploaded_and_downloaded_and_samples_are_answered(api):
    digest = api.data("file.store", content := bytes(range(256)) * 100)["digest"]
    assert api.send("GET", f"file.download?digest={digest}") == (200, content)
    assert api.data("infer?model=m&name=a%3Db.csv", b"1,2,3,4\n5,6,7,8\n")["rows"] == 2
    status, answer = api.send("POST", "infer?model=m&name=rows.csv", b"1,2\n")
    assert status == 400 and answer["error"]["message"].startswith("rows.csv")
    assert api.send("POST", "infer?model=m&name=../rows.csv", b"1,2,3,4\n")[0] == 400


def test_a_large_request_is_refused_before_its_body_comes(api):
    for name, operation in OPERATIONS.items():
        if "POST" in operation.methods:
            query = "?model=m&name=x.csv" if name == "infer" else ""
            assert (
                api.send("POST", name + query, Content_Length=str((operation.max_upload_bytes or MAX_JSON_BYTES) + 1))[
                    0
                ]
                == 413
            )
    assert api.send("POST", "ping", iter([b" " * MAX_JSON_BYTES, b"{}"]))[0] == 413


def test_tabs_share_one_answer_in_each_period():
    now, asked = [0.0], []

    async def ask():
        asked.append(now[0])
        return str(now[0])

    async def tabs():
        shared = ResponseCache(lambda: now[0])
        for now[0] in (0.0, POLL_PERIOD_S / 2, POLL_PERIOD_S):
            assert await asyncio.gather(*(shared.get("top", ask) for _ in range(10))) == [str(asked[-1])] * 10

    asyncio.run(tabs())
    assert asked == [0.0, POLL_PERIOD_S]


ODD = (
    None,
    True,
    -1,
    0,
    2**63,
    10**30,
    1.5,
    1e308,
    "",
    "²",
    "\0",
    "<b>",
    "../x",
    "\ud800",
    "9" * 5000,
    [],
    [[]],
    [None],
    {},
    {"name": {}},
)
BROKEN = (
    b"{",
    b"[]",
    b"null",
    b"\xff\xfe",
    b'{"job": NaN}',
    b'{"job": "\xff"}',
    b'{"spec":' * 5000,
    b'{"spec":' * 300 + b"1" + b"}" * 300,
)
KNOWN = {
    "job": ["a", "s"],
    "node": ["node-1"],
    "model": ["m", "m:1"],
    "spec": [spec("b")],
    "text": [JOB],
    "digest": ["0" * 64],
    "name": ["x.csv", "x.npy"],
}


def generated(rng, schema, key=""):
    """A value that mostly follows the schema."""
    if key and rng.random() < 0.2:
        return rng.choice(ODD)
    if key in KNOWN:
        value = rng.choice(KNOWN[key])
        return value | {rng.choice(list(value)): rng.choice(ODD)} if key == "spec" and rng.random() < 0.5 else value
    schema = rng.choice(schema.get("anyOf", [schema]))
    schema = COMPONENTS["schemas"][schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema
    if "properties" in schema:
        names = [name for name in schema["properties"] if rng.random() < (0.9 if name in schema["required"] else 0.4)]
        return {name: generated(rng, schema["properties"][name], name) for name in names} | (
            {"other": 1} if rng.random() < 0.1 else {}
        )
    if schema.get("type") == "array":
        return [generated(rng, schema.get("items") or {}, "item")]
    return rng.choice(
        schema.get("enum")
        or {"string": ["edge", "x"], "integer": [1, 7], "boolean": [True, False]}.get(schema.get("type"), ODD)
    )


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))])
def test_generated_requests_get_a_documented_answer_or_a_4xx(seed, monkeypatch):
    rng, statuses = random.Random(seed), Counter()
    routes = [
        (path, method.upper(), each)
        for path, methods in openapi_document()["paths"].items()
        for method, each in methods.items()
        if "openapi" not in path
    ]
    with web_server(busy_world()) as api:
        # A wait for a node ends by the simulation's clock, so that has to run meanwhile.
        monkeypatch.setattr("foglearn.labelling.time", SimpleNamespace(sleep=api.world.wait))
        for path, method, operation in rng.sample(routes * 12, len(routes) * 12):
            parameters = [each for each in operation.get("parameters", ()) if each["in"] == "query"]
            required = [each["name"] for each in parameters if each["required"]]
            query = generated(
                rng, {"properties": {each["name"]: each["schema"] for each in parameters}, "required": required}
            )
            body, malformed = (
                rng.choice(BROKEN) if method == "POST" else None,
                "other" in query or not query.keys() >= {*required},
            )
            if content := operation.get("requestBody", {}).get("content", {}).get("application/json"):
                body = body if rng.random() < 0.15 else generated(rng, content["schema"])
                malformed |= not validator(operation["requestBody"]).is_valid(body)
            if path.endswith("job.download") and query.get("job") == "a":
                continue  # stand-in weights are no safetensors
            status, answer = api.send(method, f"{path}?{urlencode(query, errors='surrogatepass')}", body)
            answers = (
                (200, 504) if path.endswith("infer") else (200,)
            )  # earlier requests may have left its node without the model
            assert 400 <= status < 500 or (status in answers and not malformed), (
                f"{answer} for {method} {path} {query!r:.300} {body!r:.300}"
            )
            validator(operation["responses"]["200"] if status == 200 else COMPONENTS["responses"]["Error"]).validate(
                answer
            )
            statuses[status] += 1
        assert api.world.coordinator.core.validate_state() == []
    assert statuses[200] > 100 and statuses[400] > 100
