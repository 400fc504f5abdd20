"""Compiles schemas for tests, and serializes their messages with confluent-kafka."""

import tempfile
from pathlib import Path

import grpc_tools
from confluent_kafka import schema_registry
from confluent_kafka.schema_registry.confluent import meta_pb2
from confluent_kafka.schema_registry.confluent.type import decimal_pb2
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.type import date_pb2
from grpc_tools import protoc

PROTO3 = 'syntax = "proto3"; '
IN_HEADER = {"schema.id.serializer": schema_registry.header_schema_id_serializer}


class Compiled:
    """`data` is the descriptor set, and an item is a message class. `imports` has further files by their stem."""

    def __init__(self, text, **imports):
        confluent = [FileDescriptorProto.FromString(each.DESCRIPTOR.serialized_pb) for each in (meta_pb2, decimal_pb2)]
        with tempfile.TemporaryDirectory() as folder:
            for name, source in (imports | {"main": text}).items():
                Path(folder, f"{name}.proto").write_text(source)
            Path(folder, "in").write_bytes(FileDescriptorSet(file=confluent).SerializeToString())
            includes = folder, Path(grpc_tools.__file__).with_name("_proto"), Path(date_pb2.__file__).parents[2]
            options = [f"-o{folder}/out", f"--descriptor_set_in={folder}/in", *(f"-I{each}" for each in includes)]
            assert protoc.main(["protoc", *options, "--include_imports", "main.proto"]) == 0
            self.data = Path(folder, "out").read_bytes()
        self.pool = descriptor_pool.DescriptorPool()
        for file in FileDescriptorSet.FromString(self.data).file:
            self.pool.Add(file)

    def __getitem__(self, name):
        return message_factory.GetMessageClass(self.pool.FindMessageTypeByName(name))


def order(fields):
    """A schema with the one message `Order`."""
    return Compiled(f"{PROTO3} message Order {{ {fields} }}")


def serialized(url, message, field=MessageField.VALUE, headers=None):
    """With a dict of `headers`, the schema's GUID is added to it."""
    conf = {"subject.name.strategy.type": "TOPIC"} | ({} if headers is None else IN_HEADER)
    with schema_registry.SchemaRegistryClient({"url": url}) as client:
        return ProtobufSerializer(type(message), client, conf)(message, SerializationContext("orders", field, headers))


def registered(registry, text, subject="orders-value", references=()):
    """Registers a schema as text, as Java's serializer does, and returns the prefix before the message indexes."""
    body = {"schema": text, "schemaType": "PROTOBUF", "references": list(references)}
    return registry.register(subject, body)["id"].to_bytes(5)
