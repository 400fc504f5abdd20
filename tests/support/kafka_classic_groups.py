"""A member of a classic consumer group, which sends single requests."""

import struct


class Member:
    def __init__(self, broker, topic="t", protocols=("range",), **fields):
        self.wire, self.id, self.generation = broker.wire(), "", -1
        names = [struct.pack(">h", len(name)) + name.encode() for name in topic.split()]
        subscription = struct.pack(">hi", 0, len(names)) + b"".join(names) + b"\xff" * 4
        self.instance = {"group_instance_id": fields.pop("instance", None)}
        self.version = fields.pop("version", None)  # of JoinGroup
        self.fields = {
            "session_timeout_ms": 60_000,
            "rebalance_timeout_ms": 60_000,
            "protocol_type": "consumer",
        } | fields
        self.fields["protocols"] = [{"name": name, "metadata": subscription} for name in protocols]

    def start_join(self):
        if not self.id and self.instance["group_instance_id"] is None:
            self.id = self.wire.call("JoinGroup", self.version, group_id="g", member_id="", **self.fields).member_id
        self.wire.send("JoinGroup", self.version, group_id="g", member_id=self.id, **self.fields, **self.instance)

    def joined(self):
        reply = self.wire.receive()
        self.id, self.generation = reply.member_id, reply.generation_id
        return reply

    def join(self):
        self.start_join()
        return self.joined()

    def send(self, api, **fields):
        self.wire.send(api, group_id="g", member_id=self.id, generation_id=self.generation, **self.instance, **fields)

    def sync(self, **assignments):
        listed = [{"member_id": key, "assignment": each} for key, each in assignments.items()]
        self.send("SyncGroup", assignments=listed, protocol_type="consumer", protocol_name="range")
        return self.wire.receive()

    def settle(self):
        assert self.join().error_code == self.sync(**{self.id: b"all"}).error_code == 0
        return self

    def heartbeat(self):
        self.send("Heartbeat")
        return self.wire.receive().error_code

    def commit(self, offset):
        return self.wire.commit("g", "t", offset, self.id, self.generation)
