"""The NSQ parser accepts any split of valid input, and rejects anything else with one of NSQ's codes."""

import contextlib
import random
import socket
import struct

import pytest

from jjq.server.nsq.protocol import Command, CommandParser, ProtocolError, message_frame
from tests.support.nsq import Serve, auth, identify, mpub, pub, sized
from tests.support.tiers import by_tier

ID = "0123456789abcdef"
VALID = {
    pub("t", b"a\nb"): Command("PUB", "t", bodies=[b"a\nb"]),
    pub("_" * 64, b"x" * 100): Command("PUB", "_" * 64, bodies=[b"x" * 100]),
    mpub("t", [b"\0", b"NOP\n", b"c"]): Command("MPUB", "t", bodies=[b"\0", b"NOP\n", b"c"]),
    b"MPUB t\n" + struct.pack(">ii", 1, 1) + sized(b"a"): Command("MPUB", "t", bodies=[b"a"]),
    b"DPUB t 5\n" + sized(b"x"): Command("DPUB", "t", number=5, bodies=[b"x"]),
    identify(sample_rate=5): Command("IDENTIFY", bodies=[b'{"sample_rate": 5}']),
    auth("s"): Command("AUTH", bodies=[b"s"]),
    b"SUB t c#ephemeral\r\n": Command("SUB", "t", "c#ephemeral"),
    b"RDY\n": Command("RDY", number=1),
    b"RDY 2500\n": Command("RDY", number=2500),
    f"FIN {ID}\n".encode(): Command("FIN", ids=[ID]),
    f"TOUCH {ID}\n".encode(): Command("TOUCH", ids=[ID]),
    f"REQ {ID} 99999999\n".encode(): Command("REQ", ids=[ID], number=3_600_000),
    b"NOP\n": Command("NOP"),
    b"CLS\n": Command("CLS"),
}
INVALID = {
    "E_INVALID": [
        b"\n",
        b"pub t\n",
        b"PUB\n",
        b"SUB t\n",
        b"AUTH x\n",
        b"FIN 1\n",
        b"x" * 20_000,
        b"RDY -1\n",
        b"RDY 2501\n",
        b"RDY \xb2\n",
        b"RDY " + b"9" * 5000 + b"\n",
        b"DPUB t 3600001\n",
    ],
    "E_BAD_TOPIC": [b"PUB a:b\n", b"PUB ..\n", b"SUB #ephemeral c\n", pub("x" * 65, b"x")],
    "E_BAD_CHANNEL": [b"SUB t c!\n"],
    "E_BAD_MESSAGE": [
        pub("t", b""),
        b"PUB t\n\xff\xff\xff\xff",
        b"PUB t\n\0\0\0\x65",
        mpub("t", [b"a", b""]),
        mpub("t", [b"a", b"x" * 101]),
    ],
    "E_BAD_BODY": [
        mpub("t", []),
        b"MPUB t\n\0\0\x10\0",
        b"IDENTIFY\n\1\0\0\0",
        b"MPUB t\n" + struct.pack(">ii", 9, 20) + sized(b"x" * 100) * 20,
    ],
}


def parse(data: bytes, step: int) -> list[Command | str]:
    """Return the commands, with one ID each, followed by any error code."""
    parser, data = CommandParser(100, 1000), b"  V2" + data
    results: list[Command | str] = []
    try:
        for start in range(0, len(data), step):
            for command in parser.feed(data[start : start + step]):
                results += [command._replace(ids=[each]) for each in command.ids] or [command]
    except ProtocolError as error:
        results.append(error.code)
    return results


def mutated(rng: random.Random) -> bytes:
    data = bytearray(b"".join(rng.choices(list(VALID), k=6)))
    for _ in range(rng.randint(1, 3)):
        start = rng.randrange(len(data))
        data[start : start + rng.randrange(4)] = rng.choice([b"", b" ", b"\n", b"\r", b"\0", rng.randbytes(2)])
    return bytes(data)


@pytest.mark.parametrize("step", [1, 3, 50, 100_000])
def test_valid_and_invalid_commands(step: int) -> None:
    assert parse(b"".join(VALID), step) == list(VALID.values())
    for code, inputs in INVALID.items():
        for data in inputs:
            assert parse(b"NOP\n" + data, step) == [Command("NOP"), code], data


@pytest.mark.slow
def test_fuzzed_input_parses_the_same_however_it_is_split() -> None:
    rng, codes = random.Random(1), set()
    for _ in range(by_tier(default=3000, full=50_000)):
        data = mutated(rng)
        results = parse(data, len(data) + 4)
        assert parse(data, rng.randint(1, 30)) == results, data
        codes.update(each for each in results if isinstance(each, str))
    assert codes == set(INVALID)


@pytest.mark.slow
def test_fuzzed_connections_do_not_affect_another(serve: Serve) -> None:
    broker, rng = serve(), random.Random(2)
    bystander = broker.connect().subscribe("other", "c")
    for _ in range(by_tier(default=60, full=1000)):
        with contextlib.closing(broker.connect()) as client:
            client.send(rng.choice([b"", b"SUB t c\n"]) + mutated(rng))
            client.socket.shutdown(socket.SHUT_WR)
            client.input.read()
    assert broker.connect().call(pub("other", b"x")) == b"OK"
    assert bystander.message().body == b"x"


def test_message_fields_saturate() -> None:
    fields = struct.unpack(">iiqH16s1s", message_frame(ID, 2**62, 70_000, b"x"))
    assert fields == (31, 2, 9_223_372_036_854_775_000, 65_535, ID.encode(), b"x")
