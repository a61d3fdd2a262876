"""Builds the OpenAPI 3.1 document for the HTTP API of `fogctl ui`.

The paths come from the table of operations (the API's endpoints), and the schemas from the msgspec structs of their
arguments and replies. A JSON response is wrapped in an envelope, an object with a status and either `data` or `error`.
"""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any, Final

import msgspec

from fog_common.cli.json_envelope import SCHEMA_VERSION
from fog_common.compat.version import VERSION
from fogctl.web.operations import API_PREFIX, OPERATIONS, Operation

Json = dict[str, Any]
_BINARY_CONTENT: Final[Json] = {"application/octet-stream": {}}


class ApiError(msgspec.Struct):
    kind: str
    message: str
    exit_code: int
    """The code with which the fogctl command would exit for this error."""


@cache
def openapi_document() -> Json:
    used_types = (
        struct_type
        for operation in OPERATIONS.values()
        for struct_type in (operation.arguments, operation.returns)
        if struct_type not in (Path, None)
    )
    struct_types = list(dict.fromkeys((ApiError, *used_types)))
    generated = msgspec.json.schema_components(struct_types, ref_template="#/components/schemas/{name}")
    # The round trip through JSON applies the rewrite to every nested object.
    references, components = json.loads(json.dumps(generated), object_hook=_with_ecma_pattern)
    schemas = dict(zip(struct_types, references, strict=True))
    # These two fields are dictionaries of metrics. In JSON, their entries are moved up into the enclosing object.
    for name, field in (("RoundInfo", "numbers"), ("OverviewJob", "recent")):
        schema = components[name]
        schema["additionalProperties"] = schema["properties"].pop(field)["additionalProperties"]
        schema["required"] = [key for key in schema["required"] if key != field]
    paths = {
        API_PREFIX + name: {
            method.lower(): _operation_object(name, method, operation, schemas, components)
            for method in operation.methods
        }
        for name, operation in OPERATIONS.items()
    }
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "foglearn",
            "version": VERSION,
            "description": "The API of `fogctl ui`. `fogctl docs http-api` explains it.",
        },
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": components,
            "responses": {
                "Error": {
                    "description": "What went wrong.",
                    "content": _envelope_content("error", "error", schemas[ApiError]),
                }
            },
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation_object(name: str, method: str, operation: Operation, schemas: dict[Any, Json], components: Json) -> Json:
    """Describe one HTTP method of an operation.

    `schemas` maps each struct type to its `$ref`, and `components` maps each schema's name to its definition.
    """
    if operation.returns in schemas:
        content = _envelope_content("ok", "data", schemas[operation.returns])
    else:
        # An operation that returns a `Path` responds with the content of that file.
        content = _BINARY_CONTENT if operation.returns is Path else {"application/json": {}}
    operation_json: Json = {
        "operationId": f"{method.lower()}_{name.replace('.', '_')}",
        "description": f"{operation.description} {'Needs --write.' if operation.writes else ''}".strip(),
        "responses": {
            "200": {"description": "Done.", "content": content},
            "default": {"$ref": "#/components/responses/Error"},
        },
    }
    _, _, arguments_name = schemas[operation.arguments]["$ref"].rpartition("/")
    arguments = components[arguments_name]
    if method == "GET" or operation.max_upload_bytes:
        operation_json["parameters"] = [
            {"name": key, "in": "query", "required": key in arguments["required"], "schema": schema}
            for key, schema in arguments["properties"].items()
            if _fits_query_string(schema)
        ]
    elif operation.writes and "token" in arguments["properties"]:  # this `token` is an idempotency key
        operation_json["parameters"] = [
            {"name": "Idempotency-Key", "in": "header", "schema": {"type": "string", "maxLength": 64}}
        ]
    if method == "POST":
        if operation.max_upload_bytes:
            body = _BINARY_CONTENT
        else:
            body = {"application/json": {"schema": schemas[operation.arguments]}}
        operation_json["requestBody"] = {
            "required": bool(operation.max_upload_bytes or arguments["required"]),
            "content": body,
        }
    if name == "login":  # the only operation that needs no token
        operation_json["security"] = []
    return operation_json


def _fits_query_string(schema: Json) -> bool:
    """Whether a value of this schema is never an object."""
    return not any("$ref" in option or option.get("type") == "object" for option in schema.get("anyOf", [schema]))


def _envelope_content(status: str, key: str, schema: Json) -> Json:
    properties = {"schema_version": {"const": SCHEMA_VERSION}, "status": {"const": status}, key: schema}
    return {"application/json": {"schema": {"type": "object", "properties": properties, "required": list(properties)}}}


def _with_ecma_pattern(schema: Json) -> Json:
    """Rewrite a Python regular expression for JSON Schema, which uses the ECMAScript dialect."""
    if isinstance(schema.get("pattern"), str):
        return schema | {"pattern": schema["pattern"].replace(r"\Z", "$")}
    return schema
