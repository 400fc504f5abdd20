"""A schema registry with the part of Confluent's REST interface that serializers and pipes use, on loopback."""

import contextlib
import json
import re
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote

from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext


class Registry(ThreadingHTTPServer):
    """`status` makes every request fail, and `authorization` is the header that requests need."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.schemas, self.subjects, self.requests = [], {}, []
        self.status = self.authorization = None
        self.answering = threading.Event()
        self.answering.set()

    def register(self, subject, body):
        body = {key: body[key] for key in ("schema", "schemaType", "references") if body.get(key)}
        if body not in self.schemas:
            self.schemas.append(body)
        schema_id, versions = self.schemas.index(body) + 1, self.subjects.setdefault(subject, [])
        if schema_id not in versions:
            versions.append(schema_id)
        return self.version(subject, versions.index(schema_id) + 1)

    def version(self, subject, number):
        schema_id = self.subjects[subject][number - 1]
        return {
            "subject": subject,
            "version": number,
            "id": schema_id,
            "guid": str(uuid.UUID(int=schema_id)),
            **self.schemas[schema_id - 1],
        }

    def answer(self, path, body):
        if match := re.fullmatch(r"/schemas/guids/(.+)", path):
            path = f"/schemas/ids/{uuid.UUID(match[1]).int}"
        if match := re.fullmatch(r"/schemas/ids/(\d+)", path):
            if 0 < int(match[1]) <= len(self.schemas):
                return 200, self.schemas[int(match[1]) - 1]
            return 404, {"error_code": 40403, "message": "Schema not found"}
        if not (match := re.fullmatch(r"/subjects/([^/]+)(?:/versions(?:/(\d+))?)?", path)):
            return 404, {"error_code": 404, "message": "HTTP 404 Not Found"}
        subject = unquote(match[1])
        if body is not None:
            return 200, self.register(subject, body)
        if subject not in self.subjects:
            return 404, {"error_code": 40401, "message": "Subject not found"}
        return 200, self.version(subject, int(match[2])) if match[2] else list(
            range(1, len(self.subjects[subject]) + 1)
        )


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        registry, length = self.server, int(self.headers.get("content-length", 0))
        body = json.loads(self.rfile.read(length)) if length else None
        registry.requests.append(self.path)
        registry.answering.wait()
        if registry.authorization not in (None, self.headers.get("authorization")):
            status, reply = 401, {"error_code": 401, "message": "Unauthorized"}
        elif registry.status is not None:
            status, reply = registry.status, {"error_code": registry.status, "message": "failed"}
        else:
            status, reply = registry.answer(self.path.partition("?")[0], body)
        data = json.dumps(reply).encode()
        with contextlib.suppress(ConnectionError):
            self.send_response(status)
            self.send_header("content-type", "application/vnd.schemaregistry.v1+json")
            self.send_header("content-length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def serving():
    with Registry() as registry:
        thread = threading.Thread(target=registry.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield registry
        finally:
            registry.answering.set()
            registry.shutdown()
            thread.join()


def record(name, **fields):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": each} for key, each in fields.items()]}


def serialized(url, schema, values, topic="orders", field=MessageField.VALUE, references=()):
    """Register a schema and encode values, with confluent-kafka's own serializer."""
    with SchemaRegistryClient({"url": url}) as client:
        given = Schema(json.dumps({"type": schema} if isinstance(schema, str) else schema), "AVRO", list(references))
        serialize = AvroSerializer(client, given, conf={"subject.name.strategy.type": "TOPIC"})
        return [serialize(each, SerializationContext(topic, field)) for each in values]
