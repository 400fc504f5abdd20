"""HTTP routes, parameters, responses and metrics."""

import gzip
import json
import re
import string
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import pyarrow as pa

import jjq
from tests.compat.harness import LATEST, broker, script
from tests.compat.probes.library import TABLE, plain
from tests.compat.recordings import forms, shape

REQUESTS = Path(__file__).with_name("http_requests.txt")
MEDIA_TYPES = {
    "arrow": "application/vnd.apache.arrow.stream",
    "bytes": "application/octet-stream",
    "form": "application/x-www-form-urlencoded",
    "json": "application/json",
    "ndjson": "application/x-ndjson",
    "text": "text/plain",
}
# Body types that need more headers than their media type.
REQUEST_HEADERS = {
    "cloudevent": {
        "content-type": MEDIA_TYPES["json"],
        "ce-specversion": "1.0",
        "ce-subject": "Z%C3%BCrich",
        "x-delivery": "7",
    },
    "gzip": {"content-type": MEDIA_TYPES["json"], "content-encoding": "gzip"},
}
KEYS_ONLY = ("/api/maintain", "/api/verify", "/api/stats/stream", "/info")
HEADERS = ("content-type", "cache-control", "accept-ranges", "allow", "location", "retry-after", "x-nsq-content-type")
PROSE = ("/", "/docs", "/stats")


def client_of(addresses: dict[str, Any]) -> httpx.Client:
    return httpx.Client(base_url=addresses["http"], timeout=60, trust_env=False)


def body_keys(schema: dict[str, Any], components: dict[str, Any]) -> dict[str, bool]:
    if "$ref" in schema:
        schema = components["schemas"][schema["$ref"].rpartition("/")[2]]
    found = dict.fromkeys(schema.get("properties", ()), True)
    for combination in ("anyOf", "oneOf", "allOf"):
        for each in schema.get(combination, ()):
            found |= body_keys(each, components)
    return found


def routes(directory: Path) -> dict[str, Any]:
    with broker(directory / "store", "--no-flight") as addresses, client_of(addresses) as client:
        document = client.get("/openapi.json").json()
    return {
        f"{method.upper()} {path}": {
            "parameters": {each["name"]: each["in"] for each in operation.get("parameters", ())},
            "bodies": {
                media_type: body_keys(content.get("schema", {}), document["components"])
                for media_type, content in operation.get("requestBody", {}).get("content", {}).items()
            },
        }
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    }


def metrics(text: str) -> dict[str, Any]:
    """Maps each sample name to its type and to the values seen for each of its labels."""
    types = dict(re.findall(r"^# TYPE (\w+) (\w+)", text, re.MULTILINE))
    found: dict[str, Any] = {}
    for name, labels in re.findall(r"^(\w+)(\{.*\})? ", text, re.MULTILINE):
        entry = found.setdefault(name, {"type": types.get(name) or types.get(name.rpartition("_")[0]), "labels": {}})
        for label, value in re.findall(r'(\w+)="([^"]*)"', labels):
            entry["labels"].setdefault(label, {})[f"={float(value) if label == 'le' else value}"] = True
    return found


def first_event(response: httpx.Response) -> dict[str, Any]:
    event: dict[str, Any] = {}
    for line in response.iter_lines():
        field, _, value = line.partition(": ")
        if field in ("id", "event", "data"):
            event[field] = json.loads(value) if field == "data" else value
        if not line and "data" in event:
            break
    return event


def request_headers(method: str, kind: str) -> dict[str, str]:
    if kind in REQUEST_HEADERS:
        return REQUEST_HEADERS[kind]
    return {"accept" if method == "GET" else "content-type": MEDIA_TYPES[kind]} if kind else {}


def send(client: httpx.Client, method: str, target: str, kind: str = "", body: str = "") -> dict[str, Any]:
    headers = request_headers(method, kind)
    content = body.replace("\\n", "\n").encode()
    if kind == "gzip":
        content = gzip.compress(content)
    if kind == "arrow" and method == "POST":
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, TABLE.schema) as writer:
            writer.write_table(TABLE)
        content = sink.getvalue().to_pybytes()
    with client.stream(method, target, headers=headers, content=content) as response:
        media_type = response.headers.get("content-type", "").partition(";")[0]
        found: dict[str, Any] = {"status": response.status_code, "type": media_type}
        found["headers"] = {name: response.headers[name] for name in HEADERS if name in response.headers}
        if "jjq-next" in response.headers:
            found["next"] = response.headers["jjq-next"]
        if media_type == "text/event-stream":
            found["body"] = first_event(response)
        elif media_type == MEDIA_TYPES["json"]:
            found["body"] = json.loads(response.read())
        elif media_type == MEDIA_TYPES["arrow"]:
            found["body"] = plain(pa.ipc.open_stream(response.read()))
        elif target == "/metrics":
            found["body"] = metrics(response.read().decode())
        elif target not in PROSE:
            found["body"] = response.read().decode()
    if target.startswith(KEYS_ONLY):
        found["body"] = shape(found["body"])
    if response.is_error and not target.startswith("/api"):
        found["nsq_code"] = found["body"]["message"]  # NSQ clients match on this text.
    return found


def observe(directory: Path) -> dict[str, Any]:
    found, variables = {}, {}
    with broker(directory / "store") as addresses, client_of(addresses) as client:
        jjq.connect(addresses["flight"]).close()  # Flight metrics appear after the first request.
        for line in script(REQUESTS):
            result = send(client, *string.Template(line).safe_substitute(variables).split(" ", 3))
            found[f"{line} (again)" if line in found else line] = result
            if isinstance(body := result.get("body"), dict):
                variables |= {name: json.dumps(body[name]) for name in ("next", "staged") if name in body}
                if "/drafts " in line:
                    variables["draft"] = quote(body["name"], safe="")
                if isinstance(body.get("deliveries"), list):
                    variables["deliveries"] = json.dumps([each["id"] for each in body["deliveries"]])
    found["GET /metrics"]["body"].pop("jjq_maintenance_age_seconds", None)
    return forms(found) | conditional_metrics(directory / "damaged")


def conditional_metrics(directory: Path) -> dict[str, Any]:
    """Metrics that appear only after damage or background maintenance. The store fixture has had the latter."""
    store = LATEST.unpack("store", directory) / "store"
    with jjq.open(store, maintenance=False) as opened:
        topic = opened.create_topic("damaged")
        topic.push(b"a")
        Path(topic.segments()[0].path).with_suffix(".index").unlink()
    (store / "tokens.json").unlink()
    with broker(store, "--no-flight") as addresses, client_of(addresses) as client:
        found = metrics(client.get("/metrics").text)
    return {name: found[name] for name in ("jjq_damaged", "jjq_maintenance_age_seconds")}
