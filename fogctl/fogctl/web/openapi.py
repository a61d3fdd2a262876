"""The OpenAPI 3.1 document of the operations."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any, Final

import msgspec

from fog_common.cli.json_envelope import SCHEMA_VERSION
from fog_common.compat.version import VERSION
from fogctl.web.operations import OPERATIONS, PREFIX, Operation

Json = dict[str, Any]
_FILE: Final[Json] = {"application/octet-stream": {}}


class ApiError(msgspec.Struct):
    kind: str
    message: str
    exit_code: int
    """That of fogctl."""


@cache
def document() -> Json:
    used = (kind for each in OPERATIONS.values() for kind in (each.arguments, each.returns) if kind not in (Path, None))
    kinds = list(dict.fromkeys((ApiError, *used)))
    references, components = msgspec.json.schema_components(kinds, ref_template="#/components/schemas/{name}")
    schemas = dict(zip(kinds, references, strict=True))
    components = json.loads(json.dumps(components), object_hook=_with_ecma_pattern)
    for name, field in (("RoundShown", "numbers"), ("TopJob", "recent")):  # see fog_common.wire.api.json_form
        schema = components[name]
        schema["additionalProperties"] = schema["properties"].pop(field)["additionalProperties"]
        schema["required"] = [key for key in schema["required"] if key != field]
    paths = {
        PREFIX + name: {method.lower(): _operation(name, method, each, schemas, components) for method in each.methods}
        for name, each in OPERATIONS.items()
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "foglearn", "version": VERSION, "description": "The API of `fogctl ui`. `fogctl docs http-api` explains it."},
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": components,
            "responses": {"Error": {"description": "What went wrong.", "content": _envelope("error", "error", schemas[ApiError])}},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(name: str, method: str, operation: Operation, schemas: dict[Any, Json], components: Json) -> Json:
    if operation.returns in schemas:
        content = _envelope("ok", "data", schemas[operation.returns])
    else:
        content = _FILE if operation.returns is Path else {"application/json": {}}
    found: Json = {
        "operationId": f"{method.lower()}_{name.replace('.', '_')}",
        "description": f"{operation.description} {'Needs --write.' if operation.writes else ''}".strip(),
        "responses": {"200": {"description": "Done.", "content": content}, "default": {"$ref": "#/components/responses/Error"}},
    }
    arguments = components[schemas[operation.arguments]["$ref"].rpartition("/")[2]]
    if method == "GET" or operation.upload_bytes:
        found["parameters"] = [
            {"name": key, "in": "query", "required": key in arguments["required"], "schema": schema}
            for key, schema in arguments["properties"].items()
            if not any("$ref" in option or option.get("type") == "object" for option in schema.get("anyOf", [schema]))
        ]
    elif operation.writes and "token" in arguments["properties"]:
        found["parameters"] = [{"name": "Idempotency-Key", "in": "header", "schema": {"type": "string", "maxLength": 64}}]
    if method == "POST":
        body = _FILE if operation.upload_bytes else {"application/json": {"schema": schemas[operation.arguments]}}
        found["requestBody"] = {"required": bool(operation.upload_bytes or arguments["required"]), "content": body}
    return found | ({"security": []} if name == "login" else {})


def _envelope(status: str, key: str, schema: Json) -> Json:
    properties = {"schema_version": {"const": SCHEMA_VERSION}, "status": {"const": status}, key: schema}
    return {"application/json": {"schema": {"type": "object", "properties": properties, "required": list(properties)}}}


def _with_ecma_pattern(schema: Json) -> Json:
    return schema | {"pattern": schema["pattern"].replace(r"\Z", "$")} if isinstance(schema.get("pattern"), str) else schema
