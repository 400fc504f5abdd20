"""The OpenAPI description, generated from the route declarations."""

import functools
from importlib.metadata import version
from typing import Any

from jjq.server.http.responses import ERROR
from jjq.server.http.routing import BYTES, JSON, SCHEMAS, Operation, Parameter, resolve_reference, schema_of


@functools.cache
def document(operations: tuple[Operation, ...]) -> dict[str, Any]:
    paths: dict[str, dict[str, Any]] = {}
    for operation in operations:
        paths.setdefault(operation.path, {})[operation.method.lower()] = _describe_operation(operation)
    error = schema_of(ERROR)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "jjq",
            "version": version("jjq"),
            "description": "A message log that is also a table. Errors are JSON with a stable code.",
        },
        "paths": paths,
        "components": {
            "schemas": SCHEMAS,
            "responses": {"Error": _response("The request failed.", {JSON: error})},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        "security": [{"token": []}, {}],
    }


def _describe_operation(operation: Operation) -> dict[str, Any]:
    description: dict[str, Any] = {
        "operationId": operation.id,
        "summary": operation.summary,
        "description": operation.about,
        "tags": [operation.group],
        "parameters": [_describe_parameter(parameter) for parameter in operation.parameters],
        "responses": {str(status): _response(about, content) for status, (about, content) in operation.answers.items()}
        | {"default": {"$ref": "#/components/responses/Error"}},
    }
    if operation.body is not None:
        description["requestBody"] = {
            "required": not _may_be_empty(operation),
            "content": {kind: {"schema": schema} for kind, schema in operation.body.items()},
        }
    if operation.action is None:
        description["security"] = []
    return description


def _may_be_empty(operation: Operation) -> bool:
    """Whether the body is optional: raw bytes (except in other systems' routes), or an object without required fields."""
    if operation.body is None or operation.lenient or operation.method == "PATCH":
        return False
    if BYTES in operation.body:
        return True
    return JSON in operation.body and not resolve_reference(operation.body[JSON]).get("required")


def _describe_parameter(parameter: Parameter) -> dict[str, Any]:
    return {
        "name": parameter.name,
        "in": parameter.where,
        "required": parameter.required,
        "description": parameter.about,
        "schema": dict(parameter.schema),
    }


def _response(about: str, content: Any) -> dict[str, Any]:
    return {"description": about, "content": {kind: {"schema": schema} for kind, schema in content.items()}}
