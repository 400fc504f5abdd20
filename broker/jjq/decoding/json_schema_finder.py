"""Fetches the JSON Schemas of records. JSON can be decoded without them, so a registry's failure is only a warning."""

import time
from collections.abc import Collection

from jjq.decoding.framing import SchemaName, schema_name
from jjq.decoding.json_schemas import Subschema, parse_schema
from jjq.decoding.registry import SchemaPending, SchemaRegistry
from jjq.decoding.rows import RECORD_ERRORS
from jjq.errors import RegistryUnavailable

_RETRY_S = 5.0  # a shorter outage does not affect a column's type
_FAILURE_CACHE_S = 60.0  # so that a longer one does not delay every batch


class JsonSchemaFinder:
    def __init__(self, registry_url: str, wait_s: float | None) -> None:
        self._registry = SchemaRegistry(registry_url, wait_s, _RETRY_S, with_json_references=True)
        self._failures: dict[SchemaName, str] = {}
        self._failures_expire_at = 0.0

    def find(self, prefixes: Collection[tuple[bytes, str | None]], warnings: list[str]) -> list[Subschema]:
        """Return the schemas for some prefixes and subjects, and warn of the unusable ones. Raises SchemaPending."""
        self._registry.expect_schemas(prefixes)
        schemas = []
        for prefix, subject in prefixes:
            name = schema_name(prefix, subject)
            if name is None:
                continue
            try:
                schemas.append(self._fetch_schema(name))
            except RECORD_ERRORS as error:
                warnings.append(f"new columns have inferred types, because JSON Schema {name[0]} is unusable: {error}")
        return schemas

    def _fetch_schema(self, name: SchemaName) -> Subschema:
        """Fetch and parse a schema. Raises ValueError if it is invalid, unknown or unavailable."""
        if name in self._failures:
            raise ValueError(self._failures[name])
        try:
            return parse_schema(self._registry.sources(name, "JSON"))
        except SchemaPending:
            raise
        except RegistryUnavailable as error:
            self._failures[name] = error.message
            self._failures_expire_at = time.monotonic() + _FAILURE_CACHE_S
            raise ValueError(error.message) from None

    def end_batch(self) -> None:
        """Let the next batch ask again for missing schemas, and for those whose failures have expired.

        Failures expire only here, so that a batch that is decoded again does not wait for them again.
        """
        self._registry.forget_missing()
        if time.monotonic() >= self._failures_expire_at:
            self._failures.clear()
