// Arguments: the directory of @platformatic/kafka, a broker's address, a count, and topics.
// Sends that many records to each topic, reads them all with one consumer, and prints what it read as JSON.
const [library, address, count, ...topics] = process.argv.slice(2)
const { Consumer, Producer, stringDeserializers, stringSerializers } = require(
  require.resolve('@platformatic/kafka', { paths: [library] })
)

async function main () {
  const options = { clientId: 'node', bootstrapBrokers: [address], retries: 30 }
  const producer = new Producer({ ...options, serializers: stringSerializers })
  for (const topic of topics) {
    const messages = Array.from({ length: count }, (_, n) => ({ topic, partition: n % 3, value: `${topic} ${n}` }))
    await producer.send({ messages })
  }
  await producer.close()

  const consumer = new Consumer({ ...options, groupId: topics[0], deserializers: stringDeserializers })
  const read = []
  for await (const message of await consumer.consume({ topics, mode: 'earliest', autocommit: false, maxWaitTime: 200 })) {
    await message.commit()
    if (read.push([message.topic, message.value]) === count * topics.length) break
  }
  await consumer.close(true)
  console.log(JSON.stringify(read))
}

main()
