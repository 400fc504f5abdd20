"""Fetches schemas from a registry with Confluent's REST interface. Credentials come only from the environment."""

import base64
import concurrent.futures
import contextlib
import http.client
import json
import os
import re
import ssl
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterable
from typing import Any, NamedTuple
from urllib.parse import quote

from jjq.base.backoff import Backoff
from jjq.decoding.framing import SchemaName, schema_name
from jjq.errors import RegistryUnavailable
from jjq.pipe_settings import REGISTRY_TOKEN, REGISTRY_USER_INFO

ROOT_FILE = "jjq-schema.proto"  # the import name of a schema that nothing refers to
# These limit a Protobuf schema together with its imports.
MAX_FILES = 200
MAX_SCHEMA_BYTES = 2 << 20
_TIMEOUT_S = 10.0
_MAX_REPLY_BYTES = 16 << 20
_NOT_FOUND = (40401, 40402, 40403)  # subject, version, schema
_CONTEXT = re.compile(r":\.[^:]*:")  # the start of a qualified subject
_MAX_SCHEMAS = 10_000
_LAG_S = 5.0  # how long a secondary node may take to learn of a new schema
_TRANSIENT_STATUSES = (408, 429, 500, 502, 503, 504)
_CERT = "JJQ_REGISTRY_CERT"
_KEY = "JJQ_REGISTRY_KEY"
_KEY_PASSWORD = "JJQ_REGISTRY_KEY_PASSWORD"  # noqa: S105 - a name
_STRICT = "JJQ_REGISTRY_STRICT_X509"
_STRICT_ERRORS = range(80, 95)  # OpenSSL's codes for the checks of X509_V_FLAG_X509_STRICT


class _FetchedSchema(NamedTuple):
    """A schema's type, and the names and texts of its references followed by its own."""

    kind: str
    sources: tuple[tuple[str, str], ...]


class SchemaPending(RegistryUnavailable):
    """The request is still in progress."""


class _NotFound(ValueError):
    """The registry says that it has no such subject, version or schema. Karapace also says so if rights are missing."""


class _MissingReference(_NotFound):
    """The schema exists, but one that it refers to was not found."""


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_: Any) -> None:
        """A redirect could send the credentials elsewhere."""


class SchemaRegistry:
    """A client of a schema registry, which caches the schemas that it fetches.

    With `wait_s`, a slower request continues in the background, and a later call gets its result.

    A request that fails for a temporary reason is repeated for up to `retry_s` seconds.
    """

    def __init__(
        self, url: str, wait_s: float | None = None, retry_s: float = 0, *, with_json_references: bool = False
    ) -> None:
        self.url = url.rstrip("/")
        self._wait_s = wait_s
        self._retry_s = retry_s
        self._with_json_references = with_json_references
        self._requests: dict[SchemaName, concurrent.futures.Future[_FetchedSchema]] = {}
        self._first_seen: dict[SchemaName, float] = {}

    def expect_schemas(self, values: Iterable[tuple[bytes, str | None]]) -> None:
        """Records when a batch's schemas were first seen, so that unknown ones share one wait for a lagging node."""
        for name in filter(None, (schema_name(*value) for value in values)):
            self._first_seen.setdefault(name, time.monotonic())

    def forget_missing(self) -> None:
        """Lets the next batch ask again for the schemas that were not found."""
        if len(self._first_seen) > _MAX_SCHEMAS:
            self._first_seen = {}
            self._requests = {}
        self._requests = {
            name: request for name, request in self._requests.items() if not (request.done() and request.exception())
        }

    def avro_schemas(self, name: SchemaName) -> list[Any]:
        """The parsed JSON of the Avro schemas that a schema refers to, followed by its own."""
        return [json.loads(text) for _, text in self.sources(name, "AVRO")]

    def sources(self, name: SchemaName, kind: str) -> tuple[tuple[str, str], ...]:
        if (schema := self.fetch_schema(name)).kind != kind:
            raise ValueError(f"the registry's schema {name[0]} is {schema.kind}, not {kind.title()}")
        return schema.sources

    def fetch_schema(self, name: SchemaName) -> _FetchedSchema:
        """Returns a schema with its references, from the cache or the registry.

        Raises ValueError if the registry keeps saying that it has no such schema, and otherwise RegistryUnavailable.
        """
        if (request := self._requests.get(name)) is None:
            request = self._requests[name] = concurrent.futures.Future()
            # Give a lagging registry node time to learn of the schema, unless the ID is 0, which never exists.
            deadline = self._first_seen.setdefault(name, time.monotonic()) + _LAG_S * bool(name[0])
            threading.Thread(
                target=self._run_fetch, args=(name, deadline, request), name="jjq-registry", daemon=True
            ).start()
        if not concurrent.futures.wait([request], self._wait_s).done:
            raise SchemaPending(f"waiting for schema {name[0]} from the registry at {self.url}")
        # Cache only a schema or a ValueError, such as "not found". After any other failure, the next call asks again.
        if not isinstance(request.exception(), ValueError | None):
            del self._requests[name], self._first_seen[name]
        return request.result()

    def _run_fetch(self, name: SchemaName, deadline: float, request: concurrent.futures.Future[_FetchedSchema]) -> None:
        try:
            request.set_result(self._fetch_by_id(*name, deadline))
        except Exception as error:  # noqa: BLE001 - raised by `fetch_schema`
            request.set_exception(error)

    def _fetch_by_id(self, schema_id: object, subject: str | None, deadline: float) -> _FetchedSchema:
        """Fetches a schema by its ID or GUID, and retries until the deadline while it is not found.

        After the deadline, it asks once without the subject, because producers may not name subjects after the topic.
        Some registries also answer "not found" if rights are missing, so it checks the rights before it gives up.
        """
        path = f"schemas/{'ids' if isinstance(schema_id, int) else 'guids'}/{schema_id}"
        backoff = Backoff(0.1, 1.0)
        query = first_query = "" if subject is None else f"?subject={quote(subject, safe='')}"
        # Rights need no check without credentials, or for the ID 0, which never exists.
        has_rights = not (schema_id and _authorization())
        while True:
            remaining_s = deadline - time.monotonic()
            try:
                return self._fetch_with_references(path + query, ROOT_FILE, {})
            except _NotFound as error:
                if remaining_s > 0:
                    time.sleep(min(backoff.next(), remaining_s))
                elif query and not isinstance(error, _MissingReference):
                    query = ""
                elif has_rights and not (isinstance(error, _MissingReference) and _authorization()):
                    raise
                else:
                    self._check_rights(error, subject)
                    # Ask again, since the rights may have just been granted.
                    has_rights = True
                    query = first_query

    def _check_rights(self, error: _NotFound, subject: str | None) -> None:
        """Raise RegistryUnavailable if missing rights could explain "not found", so that no valid record is rejected."""
        if isinstance(error, _MissingReference):  # a registry keeps every schema that another one refers to
            raise self._unavailable_error(f"{error}, which a schema refers to; let the credentials read that subject")
        with contextlib.suppress(_NotFound):
            if self._get_json("subjects?deleted=true" if subject is None else _version_path(subject, "")):
                return
        scope = "any subject" if subject is None else f"the subject {subject!r}"
        raise self._unavailable_error(
            f"{error}, and does not show {scope} either, so rights may be missing; let the credentials read the "
            f"records' subjects. If they already can, register a schema under {scope} to have such records rejected"
        )

    def _fetch_with_references(self, path: str, name: str, sizes: dict[str, int]) -> _FetchedSchema:
        """Fetches the schema at a URL `path`, whose import name is `name`, with the schemas that it refers to.

        `sizes` collects the size of each fetched schema by path, to enforce the limits and to skip repeats.
        """
        reply = self._get_json(path)
        sources = list[tuple[str, str]]()
        try:
            kind = reply.get("schemaType") or "AVRO"
            sizes[path] = len(reply["schema"].encode())
            if kind != "AVRO" and (len(sizes) > MAX_FILES or sum(sizes.values()) > MAX_SCHEMA_BYTES):
                raise ValueError(
                    f"the schema and its references exceed {MAX_FILES} files or {MAX_SCHEMA_BYTES:,} bytes"
                )
            if kind == "JSON" and not self._with_json_references:
                return _FetchedSchema(kind, ((name, reply["schema"]),))
            context = _CONTEXT.match(reply.get("subject") or "")  # a reference is relative to its parent's context
            for reference in reply.get("references") or ():
                prefix = context[0] if context and not _CONTEXT.match(reference["subject"]) else ""
                if (child_path := _version_path(prefix + reference["subject"], reference["version"])) not in sizes:
                    try:
                        sources += self._fetch_with_references(child_path, str(reference.get("name")), sizes).sources
                    except _NotFound as error:
                        # JSON can be decoded without its schema, so a missing reference is tolerated there.
                        if kind != "JSON":
                            raise _MissingReference(str(error)) from None
            return _FetchedSchema(kind, (*sources, (name, reply["schema"])))
        except AttributeError, KeyError, TypeError:
            raise self._unavailable_error("its reply has no schema") from None

    def subject_ids(self, subject: str) -> list[int]:
        """The IDs of a subject's schemas, oldest first."""
        versions = sorted(self._get_json(_version_path(subject, "")))
        return [self._get_json(_version_path(subject, version))["id"] for version in versions]

    def _get_json(self, path: str) -> Any:
        """Requests a path from the registry, retrying temporary failures for up to `retry_s` seconds."""
        deadline = time.monotonic() + self._retry_s
        backoff = Backoff(0.5, 8.0, jitter=True)
        while True:
            try:
                return self._get_json_once(path)
            except RegistryUnavailable as error:
                delay_s = error.details.get("retry_after")
                if delay_s is None or time.monotonic() + (delay_s := delay_s + backoff.next()) > deadline:
                    raise
                time.sleep(delay_s)

    def _build_opener(self) -> urllib.request.OpenerDirector:
        if not self.url.lower().startswith("https:"):
            return urllib.request.build_opener(_NoRedirects)
        tls = ssl.create_default_context()
        if os.environ.get(_STRICT, "").strip().lower() in ("0", "false"):
            tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        try:
            if certificate := os.environ.get(_CERT):
                tls.load_cert_chain(certificate, os.environ.get(_KEY) or None, os.environ.get(_KEY_PASSWORD, ""))
        except OSError as error:
            raise self._unavailable_error(
                f"cannot load the client certificate ({error}); check {_CERT}, {_KEY} and {_KEY_PASSWORD}"
            ) from None
        return urllib.request.build_opener(_NoRedirects, urllib.request.HTTPSHandler(context=tls))

    def _get_json_once(self, path: str) -> Any:
        """Makes one request. Raises _NotFound, or RegistryUnavailable with `retry_after` if a retry may help."""
        headers = {"Accept": "application/vnd.schemaregistry.v1+json, application/json"}
        if authorization := _authorization():
            headers["Authorization"] = authorization
        request = urllib.request.Request(f"{self.url}/{path}", headers=headers)  # noqa: S310 - only http and https
        opener = self._build_opener()
        try:
            with opener.open(request, timeout=_TIMEOUT_S) as reply:
                return json.loads(reply.read(_MAX_REPLY_BYTES))
        except urllib.error.HTTPError as error:
            with error:
                if error.code == 404 and _error_code(error) in _NOT_FOUND:
                    raise _NotFound(f"the registry has no {path.partition('?')[0]}") from None
            advice = (
                f"; set {REGISTRY_USER_INFO} (user:password) or {REGISTRY_TOKEN}" if error.code in (401, 403) else ""
            )
            if error.code == 403 and authorization:
                advice = "; let the credentials read the records' subjects"
            retry_after = error.headers.get("Retry-After", "")
            delay_s = (
                (float(retry_after) if retry_after.isdecimal() else 0) if error.code in _TRANSIENT_STATUSES else None
            )
            raise self._unavailable_error(f"it answered {path} with status {error.code}{advice}", delay_s) from None
        except (OSError, http.client.HTTPException) as error:
            reason = getattr(error, "reason", type(error).__name__)
            if isinstance(reason, ssl.SSLCertVerificationError):
                raise self._unavailable_error(_certificate_advice(reason)) from None
            raise self._unavailable_error(str(reason), 0) from None
        except ValueError:
            raise self._unavailable_error("its reply is not JSON") from None

    def _unavailable_error(self, reason: str, retry_after: float | None = None) -> RegistryUnavailable:
        return RegistryUnavailable(f"cannot use the schema registry at {self.url}: {reason}", retry_after=retry_after)


def _authorization() -> str | None:
    if token := os.environ.get(REGISTRY_TOKEN, "").strip():
        return f"Bearer {quote(token, safe='+/=:')}"
    if user_info := os.environ.get(REGISTRY_USER_INFO, "").strip():
        return f"Basic {base64.b64encode(user_info.encode()).decode()}"
    return None


def _certificate_advice(error: ssl.SSLCertVerificationError) -> str:
    if error.verify_code in _STRICT_ERRORS:
        return (
            f"its certificates fail Python's strict checks ({error.verify_message}); "
            f"issue certificates that follow RFC 5280, or set {_STRICT}=false to verify them without these checks"
        )
    return f"its certificate is invalid ({error.verify_message}); for a private authority, set SSL_CERT_FILE"


def _version_path(subject: str, version: object) -> str:
    """Returns the path of a subject's version. Soft-deleted ones count, since records that use them may remain."""
    return f"subjects/{quote(subject, safe='')}/versions/{quote(str(version), safe='')}".rstrip("/") + "?deleted=true"


def _error_code(error: urllib.error.HTTPError) -> object:
    try:
        return json.loads(error.read(_MAX_REPLY_BYTES))["error_code"]
    except OSError, http.client.HTTPException, ValueError, KeyError, TypeError:
        return None
