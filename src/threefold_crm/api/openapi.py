"""Generates the OpenAPI document from the declarations of the operations and their models."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode, models_json_schema

from threefold.kernel.version import version
from threefold_crm.api.operation_types import Body, Operation, Param, Raw, SuccessResponse
from threefold_crm.api.replies import PREFIX

PROBLEM: Final[dict[str, Any]] = {
    "type": "object",
    "description": "An error (RFC 9457). Programs should use `type`; the texts can change.",
    "required": ["type", "title", "status"],
    "properties": {
        "type": {"type": "string", "examples": ["urn:threefold:problem:stale"]},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string", "description": "What happened."},
        "hint": {"type": "string", "description": "How to solve it."},
        "fields": {
            "type": "object",
            "additionalProperties": {"type": "string"},
            "description": "The reason for each invalid field.",
        },
        "incident": {"type": "string", "description": "The id of the error in the server's log."},
        "now": {
            "type": "string",
            "format": "date-time",
            "description": "The server's time, to correct the device's clock.",
        },
    },
}
FAILS: Final = {
    400: "The request is malformed: invalid JSON, invalid UTF-8 or an invalid header.",
    401: "There is no session, or no valid proof of the device's key.",
    403: "The user or the device lacks the permission.",
    404: "Not found, or not visible to this user.",
    405: "The path does not support this method; `Allow` lists the supported ones.",
    409: "The request conflicts with existing data, or a request with the same Idempotency-Key is in progress.",
    412: "The record has changed since it was read. Read it again, and check whether the change still applies.",
    413: "The body is too large.",
    414: "The query string is too long.",
    415: "The operation does not support this Content-Type.",
    422: "Fields or parameters are invalid; `fields` gives the reason for each.",
    428: "The If-Match header is required.",
    421: "The Host header does not name this CRM.",
    429: "Too many requests; `Retry-After` gives the time to wait.",
    500: "Internal error; `incident` is its id in the server's log.",
    503: "The database is not available. A write may or may not have been saved. Retry after `Retry-After`; use the "
    "same Idempotency-Key for writes.",
}
ALWAYS: Final = (400, 401, 403, 404, 405, 414, 421, 422, 429, 500, 503)
HEADERS: Final[dict[str, dict[str, Any]]] = {
    "ETag": {"description": "The record's version, for If-Match and If-None-Match.", "schema": {"type": "string"}},
    "Location": {"description": "The path of the new record.", "schema": {"type": "string"}},
    "Retry-After": {"description": "Seconds.", "schema": {"type": "integer", "minimum": 0}},
    "Idempotency-Replayed": {
        "description": "`true`: this is the stored response to the first request with this key.",
        "schema": {"type": "string", "enum": ["true"]},
    },
    "Content-Disposition": {"description": "Always an attachment.", "schema": {"type": "string"}},
    "X-Content-Type-Options": {"description": "Always nosniff.", "schema": {"type": "string", "enum": ["nosniff"]}},
}
_ONE_ETAG: Final = '(W/)?"[1-9][0-9]{0,8}"'
_IF_MATCH: Final = rf"^(\*|{_ONE_ETAG}(, ?{_ONE_ETAG})*)$"
REQUEST_HEADERS: Final[dict[str, dict[str, Any]]] = {
    "If-Match": {
        "name": "If-Match",
        "in": "header",
        "required": True,
        "description": "The ETag of the version that the change is based on. Weak ETags are accepted. Of several "
        "ETags, one must match. `*` matches any version.",
        "schema": {"type": "string", "pattern": _IF_MATCH, "examples": ['"3"']},
    },
    "If-None-Match": {
        "name": "If-None-Match",
        "in": "header",
        "required": False,
        "description": "The ETag of the client's copy. The response is 304 if it is still current.",
        "schema": {"type": "string", "examples": ['"3"']},
    },
    "Idempotency-Key": {
        "name": "Idempotency-Key",
        "in": "header",
        "required": False,
        "description": "A unique key that the client generates for each change. A repeated request with the same key "
        "returns the first response and changes nothing. Retry with the same key until the status is not 503.",
        "schema": {
            "type": "string",
            "pattern": "^[!-~]{1,255}$",
            "minLength": 1,
            "maxLength": 255,
            "examples": ["0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11"],
        },
    },
}
SECURITY: Final[dict[str, dict[str, Any]]] = {
    "token": {
        "type": "http",
        "scheme": "DPoP",
        "description": "`Authorization: DPoP <token>`: the session token, from signing in with `bearer`. "
        "It is bound to the device's key, so it is valid only together with a proof.",
    },
    "session": {
        "type": "apiKey",
        "in": "cookie",
        "name": "__Host-threefold",
        "description": "The session of a browser, instead of the token.",
    },
    "proof": {
        "type": "apiKey",
        "in": "header",
        "name": "DPoP",
        "description": "Proof of the device's key on every request (RFC 9449): a JWT signed with ES256 over method, "
        "URL, time and an id that is used once. Each enrolled device has its own key. Revoking a device takes effect "
        "immediately.",
    },
}
Refs = Mapping[tuple[Any, JsonSchemaMode], Mapping[str, Any]]
ABOUT: Final = (
    "Read and change the records of the CRM, with filters, sorting and cursor pagination. ETag and If-Match prevent "
    "lost updates; an Idempotency-Key makes retries safe. There are also a feed of changes, CSV import and export, and "
    "webhooks. docs/reference/crm-api.md has examples."
)


def _used_models(operations: Sequence[Operation]) -> list[tuple[type[BaseModel], JsonSchemaMode]]:
    """List the models of all request and response bodies, each with the mode in which its schema is generated."""
    models: dict[tuple[type[BaseModel], JsonSchemaMode], None] = {}  # a dict keeps the order
    for operation in operations:
        if isinstance(operation.request_body, Body):
            models[operation.request_body.model, "validation"] = None
            if operation.request_body.customer_model is not None:
                models[operation.request_body.customer_model, "validation"] = None
        for success in operation.responses:
            if success.model is not None:
                models[success.model, "serialization"] = None
    return list(models)


def _response(
    success: SuccessResponse, refs: Refs, by_name: Mapping[str, Operation], *, writes: bool
) -> dict[str, Any]:
    """Return the OpenAPI object of a successful response. ``by_name`` has the operations that it can link to."""
    response: dict[str, Any] = {"description": success.about}
    schema = success.schema if success.model is None else refs[success.model, "serialization"]
    if schema is not None:
        response["content"] = {success.media: {"schema": schema}}
    headers = {name: {"$ref": f"#/components/headers/{name}"} for name in success.headers}
    if writes:
        headers["Idempotency-Replayed"] = {"$ref": "#/components/headers/Idempotency-Replayed"}
    if headers:
        response["headers"] = headers
    if success.links:
        response["links"] = {name: _link(by_name[name]) for name in success.links}
    return response


def _link(target: Operation) -> dict[str, Any]:
    """Return the OpenAPI link from a response with an id to an operation on that record."""
    parameters = {"path.id": "$response.body#/id"}
    if "If-Match" in target.headers:
        parameters["header.If-Match"] = "$response.header.ETag"
    return {"operationId": target.name, "parameters": parameters}


def _request_body(request_body: Body | Raw, refs: Refs) -> dict[str, Any]:
    if isinstance(request_body, Raw):
        return {
            "required": True,
            "description": request_body.about,
            "content": {media: {"schema": schema} for media, schema in request_body.media.items()},
        }
    schema = refs[request_body.model, "validation"]
    if request_body.customer_model is not None:
        schema = {"anyOf": [schema, refs[request_body.customer_model, "validation"]]}
    return {"required": not request_body.optional, "content": {"application/json": {"schema": schema}}}


def _parameter(param: Param) -> dict[str, Any]:
    schema = param.adapter.json_schema()
    if param.default is not None:
        schema["default"] = param.default
    return {
        "name": param.name,
        "in": "query",
        "required": param.required,
        "description": param.about,
        "schema": schema,
        **({"style": "form", "explode": param.exploded} if param.exploded or param.listed else {}),
    }


def _operation(operation: Operation, refs: Refs, by_name: Mapping[str, Operation]) -> dict[str, Any]:
    """Return the OpenAPI object of an operation, with the headers and errors that follow from its declaration."""
    errors = {*operation.error_statuses}
    if operation.needs is not None:
        errors |= {*ALWAYS}
    if operation.request_body is not None:
        errors |= {413, 415}
    headers = list(operation.headers)
    if operation.writes:
        errors |= {409}
        headers.append("Idempotency-Key")
    if "If-Match" in headers:
        errors |= {412, 428}
    parameters: list[dict[str, Any]] = [
        {
            "name": segment[1:-1],
            "in": "path",
            "required": True,
            "description": "A record's id.",
            "schema": {"type": "string", "format": "uuid"},
        }
        for segment in operation.path.split("/")
        if segment.startswith("{")
    ]
    parameters += [_parameter(param) for param in operation.params]
    parameters += [{"$ref": f"#/components/parameters/{name}"} for name in headers]
    responses = {
        str(success.status): _response(success, refs, by_name, writes=operation.writes)
        for success in operation.responses
    }
    responses |= {str(status): {"$ref": f"#/components/responses/{status}"} for status in sorted(errors)}
    described: dict[str, Any] = {
        "operationId": operation.name,
        "summary": operation.summary,
        "tags": [operation.tag],
        "parameters": parameters,
        "responses": responses,
    }
    if operation.about:
        described["description"] = operation.about
    if operation.request_body is not None:
        described["requestBody"] = _request_body(operation.request_body, refs)
    if operation.needs is None:
        described["security"] = []
    return described


def _error_response(status: int, about: str) -> dict[str, Any]:
    response: dict[str, Any] = {
        "description": about,
        "content": {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}},
    }
    if status in (429, 503):
        response["headers"] = {"Retry-After": {"$ref": "#/components/headers/Retry-After"}}
    return response


# The released names of the schemas whose classes have another name. The two called "Listed" were released with a path.
_RELEASED_NAMES: Final = {
    "BatchResult": "Batch",
    "CaseQueue": "Queue",
    "ImportFault": "Fault",
    "IncidentResponse": "Incident",
    "IntakeResponse": "Intake",
    "ListedBatch": "threefold.crm.api.batches.Listed",
    "ListedImport": "threefold.crm.api.imports.Listed",
    "SavedView": "View",
    "TimelineChange": "Entry",
    "UserRole": "Role",
    "WatchRequest": "Watch",
    "WebhookSubscription": "Webhook",
}


class _StableNames(GenerateJsonSchema):
    """Keeps the names of the schemas as released, because generated clients name their types after them."""

    def normalize_name(self, name: str) -> str:
        return super().normalize_name(_RELEASED_NAMES.get(name, name))


def build_document(operations: Sequence[Operation]) -> dict[str, Any]:
    """Generate the OpenAPI 3.1 document. Its paths and tags have the order of ``operations``."""
    refs, definitions = models_json_schema(
        _used_models(operations), ref_template="#/components/schemas/{model}", schema_generator=_StableNames
    )
    for schema in definitions.get("$defs", {}).values():
        if released := _RELEASED_NAMES.get(schema.get("title")):
            schema["title"] = released.rpartition(".")[2]
    by_name = {operation.name: operation for operation in operations}
    paths: dict[str, dict[str, Any]] = {}
    for operation in operations:
        item = paths.setdefault(f"{PREFIX}{operation.path}", {})
        item[operation.method.lower()] = _operation(operation, refs, by_name)
    tags = list(dict.fromkeys(operation.tag for operation in operations))
    return {
        "openapi": "3.1.0",
        "info": {"title": "Threefold CRM", "version": version(), "description": ABOUT},
        "tags": [{"name": tag} for tag in tags],
        "security": [{"token": [], "proof": []}, {"session": [], "proof": []}],
        "paths": paths,
        "components": {
            "schemas": {"Problem": PROBLEM, **definitions.get("$defs", {})},
            "responses": {str(status): _error_response(status, about) for status, about in FAILS.items()},
            "parameters": REQUEST_HEADERS,
            "headers": HEADERS,
            "securitySchemes": SECURITY,
        },
    }
