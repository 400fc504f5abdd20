"""Fetches schemas from a registry with Confluent's REST interface. Credentials come only from the environment."""

from __future__ import annotations

import base64
import concurrent.futures
import http.client
import json
import os
import threading
import urllib.error
import urllib.request
from typing import Any
from urllib.parse import quote

from jjq.errors import RegistryUnavailable
from jjq.pipe_settings import REGISTRY_TOKEN, REGISTRY_USER_INFO

PREFIX_BYTES = 5  # of a value: a zero and the schema's ID
_TIMEOUT_S = 10.0
_MAX_REPLY_BYTES = 16 << 20
_NOT_FOUND = (40401, 40402, 40403)  # subject, version, schema
_MAX_SCHEMAS = 10_000


class SchemaPending(RegistryUnavailable):
    """The request is still in progress."""


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_: Any) -> None:
        """A redirect could send the credentials elsewhere."""


class Registry:
    """With `wait_s`, a slower request continues in the background, and a later call gets its result."""

    def __init__(self, url: str, wait_s: float | None = None) -> None:
        self.url, self._wait_s = url.rstrip("/"), wait_s
        self._requests: dict[int, concurrent.futures.Future[list[Any]]] = {}

    def schemas(self, schema_id: int) -> list[Any]:
        """The parsed JSON of the Avro schemas that a schema refers to, followed by its own.

        Raises ValueError if the registry says that it has no such schema, and otherwise RegistryUnavailable.
        """
        if (request := self._requests.get(schema_id)) is None:
            if len(self._requests) >= _MAX_SCHEMAS:
                self._requests.clear()
            request = self._requests[schema_id] = concurrent.futures.Future()
            threading.Thread(target=self._fetch, args=(schema_id, request), name="jjq-registry", daemon=True).start()
        if not concurrent.futures.wait([request], self._wait_s).done:
            raise SchemaPending(f"waiting for schema {schema_id} from the registry at {self.url}")
        if request.exception() is not None:
            del self._requests[schema_id]
        return request.result()

    def _fetch(self, schema_id: int, request: concurrent.futures.Future[list[Any]]) -> None:
        try:
            request.set_result(self._with_references(f"schemas/ids/{schema_id}", set()))
        except Exception as error:  # noqa: BLE001 - raised by `schemas`
            request.set_exception(error)

    def _with_references(self, path: str, seen: set[str]) -> list[Any]:
        seen.add(path)
        reply, found = self._get(path), []
        try:
            if (kind := reply.get("schemaType") or "AVRO") != "AVRO":
                raise ValueError(f"the registry's {path} is {kind}, not Avro")
            for each in reply.get("references") or ():
                if (other := _version_path(each["subject"], each["version"])) not in seen:
                    found += self._with_references(other, seen)
            return [*found, json.loads(reply["schema"])]
        except (AttributeError, KeyError, TypeError):
            raise self._unavailable("its reply has no schema") from None

    def subject_ids(self, subject: str) -> list[int]:
        """The IDs of a subject's schemas, oldest first."""
        versions = sorted(self._get(_version_path(subject, "").rstrip("/")))
        return [self._get(_version_path(subject, each))["id"] for each in versions]

    def _get(self, path: str) -> Any:
        headers = {"Accept": "application/vnd.schemaregistry.v1+json, application/json"}
        if token := os.environ.get(REGISTRY_TOKEN, "").strip():
            headers["Authorization"] = f"Bearer {quote(token, safe='+/=:')}"
        elif user_info := os.environ.get(REGISTRY_USER_INFO, "").strip():
            headers["Authorization"] = f"Basic {base64.b64encode(user_info.encode()).decode()}"
        request = urllib.request.Request(f"{self.url}/{path}", headers=headers)  # noqa: S310 - only http and https
        try:
            with urllib.request.build_opener(_NoRedirects).open(request, timeout=_TIMEOUT_S) as reply:
                return json.loads(reply.read(_MAX_REPLY_BYTES))
        except urllib.error.HTTPError as error:
            with error:
                if error.code == 404 and _error_code(error) in _NOT_FOUND:
                    raise ValueError(f"the registry has no {path}") from None
            advice = (
                f"; set {REGISTRY_USER_INFO} (user:password) or {REGISTRY_TOKEN}" if error.code in (401, 403) else ""
            )
            raise self._unavailable(f"it answered {path} with status {error.code}{advice}") from None
        except (OSError, http.client.HTTPException) as error:
            raise self._unavailable(str(getattr(error, "reason", type(error).__name__))) from None
        except ValueError:
            raise self._unavailable("its reply is not JSON") from None

    def _unavailable(self, reason: str) -> RegistryUnavailable:
        return RegistryUnavailable(f"cannot use the schema registry at {self.url}: {reason}")


def _version_path(subject: str, version: object) -> str:
    return f"subjects/{quote(subject, safe='')}/versions/{quote(str(version), safe='')}"


def _error_code(error: urllib.error.HTTPError) -> object:
    try:
        return json.loads(error.read(_MAX_REPLY_BYTES))["error_code"]
    except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError):
        return None
