"""Takes the arguments of kafkajs_client.cjs, with the directory of aiokafka, and runs the same steps."""

import asyncio
import importlib
import sys


async def main(library, address, name, *steps):
    sys.path.insert(0, library)
    aiokafka = importlib.import_module("aiokafka")
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=address, transactional_id=name) as producer:
        for number, step in enumerate(steps):
            await producer.begin_transaction()
            await producer.send_and_wait("out", b"%d" % number)
            await producer.send_offsets_to_transaction({aiokafka.TopicPartition("in", 0): number}, "g")
            for connection in list(producer.client._conns.values()) if step == "reconnect" else ():
                connection.close()
            await (producer.abort_transaction if step == "abort" else producer.commit_transaction)()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
