"""Route declarations, which drive dispatch, validation, authorization, OpenAPI and the reference page."""

import functools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Annotated, Any
from urllib.parse import parse_qsl, unquote_to_bytes

import msgspec

from jjq.base.checks import short_repr
from jjq.base.suggestions import did_you_mean
from jjq.server.http.errors import RequestError

JSON = "application/json"
TEXT = "text/plain"
BYTES = "application/octet-stream"
LINES = "application/x-ndjson"
ARROW = "application/vnd.apache.arrow.stream"
EVENTS = "text/event-stream"
HTML = "text/html"

type Schema = Mapping[str, Any]
type Handler = Callable[..., Awaitable[Any]]  # receives the Request
BINARY = Annotated[str, msgspec.Meta(extra_json_schema={"format": "binary"})]
_MAX_PARAMETERS = 50
SCHEMAS: dict[str, Schema] = {}  # the named schemas that `schema_of` has referenced


def schema_of(model: Any) -> Schema:
    """Return the JSON schema of a type, or of a tuple of alternatives."""
    if isinstance(model, tuple):
        return {"anyOf": [schema_of(alternative) for alternative in model]}
    (schema,), components = msgspec.json.schema_components([model], ref_template="#/components/schemas/{name}")
    SCHEMAS.update(components)
    return schema


def resolve_reference(schema: Schema) -> Schema:
    reference = schema.get("$ref")
    return schema if reference is None else SCHEMAS[reference.rpartition("/")[2]]


def as_integer(text: str) -> int | str:
    """Convert a decimal integer, and return any other text unchanged."""
    return int(text) if text.removeprefix("-").isdecimal() and text.isascii() and len(text) <= 20 else text


_PARSERS: dict[Any, Callable[[str], Any]] = {
    int: as_integer,
    float: float,
    bool: lambda text: {"true": True, "1": True, "false": False, "0": False}.get(text.lower(), text),
}


class Parameter:
    """A path, query or header parameter.

    `constraints` are those of `msgspec.Meta`. `pattern` is documentation only: the handler checks it. `missing`
    replaces the error message for an absent required parameter.
    """

    def __init__(
        self,
        where: str,
        name: str,
        about: str,
        kind: Any = str,
        *,
        required: bool = False,
        default: Any = None,
        pattern: str | None = None,
        missing: str = "",
        **constraints: Any,
    ) -> None:
        self.where = where
        self.name = name
        self.about = about
        self.required = required
        self.default = default
        self.missing = missing
        self.key = name.lower().replace("-", "_")  # in `Request.arguments`
        self._parse = _PARSERS.get(kind, str)
        self._type: Any = Annotated[kind, msgspec.Meta(**constraints)] if constraints else kind
        extra = {key: value for key, value in (("pattern", pattern), ("default", default)) if value is not None}
        self.schema = {"type": "string", **schema_of(self._type), **extra}

    def parse(self, text: str) -> Any:
        try:
            return text if self._type is str else msgspec.convert(self._parse(text), self._type)
        except (msgspec.ValidationError, ValueError) as error:
            reason = f"expected {' or '.join(self.schema['enum'])}" if "enum" in self.schema else error
            raise RequestError(f"invalid {self.name} {short_repr(text)}: {reason}") from error


query = functools.partial(Parameter, "query")
path = functools.partial(Parameter, "path", required=True)
header = functools.partial(Parameter, "header")


@dataclass(frozen=True, kw_only=True, eq=False)
class Operation:
    """One method of one path. `action` is a key of `guard.PERMISSION_FOR`, or None for a public route.

    By default the application authorizes the action on the `topic` parameter, or else on every topic. With a `scope`,
    the handler does so itself: for the topic of a "subscriber", after reading the "body", for the "events" topic, or by
    filtering a "list". `lenient` ignores unknown parameters and an unexpected body, as NSQ does.
    """

    method: str
    path: str
    action: str | None
    handler: Handler
    about: str
    group: str
    parameters: Sequence[Parameter] = ()
    body: Mapping[str, Schema] | None = None  # by media type
    model: Any = None  # of a JSON body
    answers: Mapping[int, tuple[str, Mapping[str, Schema]]]
    scope: str = ""
    lenient: bool = False

    @property
    def summary(self) -> str:
        return self.about.split(". ")[0].rstrip(".")

    @property
    def id(self) -> str:
        return self.handler.__name__

    @property
    def refuses_body(self) -> bool:
        return self.method != "GET" and self.body is None and not self.lenient

    def arguments(self, path_values: Mapping[str, str], raw_query: bytes, headers: Mapping[str, str]) -> dict[str, Any]:
        """Parse the parameters, using defaults for absent ones. Raises RequestError."""
        query_values = _parse_query(raw_query)
        sources = {"path": path_values, "query": query_values, "header": headers}
        values: dict[str, Any] = {}
        for parameter in self.parameters:
            text = sources[parameter.where].get(
                parameter.name.lower() if parameter.where == "header" else parameter.name
            )
            if text is None and parameter.required:
                raise RequestError(
                    parameter.missing or f"the parameter {parameter.name!r} is missing: {parameter.about}"
                )
            values[parameter.key] = parameter.default if text is None else parameter.parse(text)
        names = [parameter.name for parameter in self.parameters if parameter.where == "query"]
        unknown_name = next((name for name in query_values if name not in names), None)
        if unknown_name is not None and not self.lenient:
            hint = did_you_mean(unknown_name, names, "'") or (f"expected {', '.join(names)}" if names else "")
            raise RequestError(
                f"{self.method} {self.path} has no parameter {short_repr(unknown_name)}{hint and f'; {hint}'}"
            )
        return values


def _parse_query(raw: bytes) -> dict[str, str]:
    try:
        pairs = parse_qsl(raw.decode("ascii"), keep_blank_values=True, errors="strict", max_num_fields=_MAX_PARAMETERS)
    except (UnicodeDecodeError, ValueError) as error:
        raise RequestError("the query must be percent-encoded UTF-8 with at most 50 parameters") from error
    values = dict(pairs)
    if len(values) != len(pairs):
        repeated_name = next(name for name in values if [key for key, _ in pairs].count(name) > 1)
        raise RequestError(f"the parameter {short_repr(repeated_name)} is given twice")
    return values


def decode_path_segment(raw: str) -> str:
    """Percent-decode one path segment."""
    try:
        return unquote_to_bytes(raw).decode()
    except UnicodeDecodeError as error:
        raise RequestError("a name in the path is not UTF-8") from error


class RouteTable:
    """The routes that one module declares."""

    def __init__(self, group: str) -> None:
        self.group = group
        self.operations: list[Operation] = []

    def operation(
        self,
        method: str,
        path: str,
        action: str | None,
        about: str,
        *,
        body: Any = None,
        returns: Any = None,
        statuses: Sequence[int] = (200,),
        **options: Any,
    ) -> Callable[[Handler], Handler]:
        """Declare the decorated function as a route. See `Operation` for the options.

        `body` and `returns` are a JSON model, or a dict of models by media type. Without `returns`, the status is 204.
        """
        answers = {
            status: (HTTPStatus(status).phrase, _schemas_by_media_type(returns))
            for status in ((204,) if returns is None else statuses)
        }

        def add(handler: Handler) -> Handler:
            self.operations.append(
                Operation(
                    method=method,
                    path=path,
                    action=action,
                    about=about,
                    group=self.group,
                    body=_schemas_by_media_type(body) or None,
                    model=body,
                    answers=answers,
                    handler=handler,
                    **options,
                )
            )
            return handler

        return add


def _schemas_by_media_type(model: Any) -> dict[str, Schema]:
    models = model if isinstance(model, dict) else {JSON: model}
    return {media_type: schema_of(content) for media_type, content in models.items() if content is not None}
