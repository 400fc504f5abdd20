// Arguments: the directory of kafkajs, a broker's address, a transactional ID, and steps: commit, abort or reconnect.
// Each step is a transaction that writes its number to "out" and to the offset of the group "g" in "in".
const [library, address, transactionalId, ...steps] = process.argv.slice(2)
process.env.KAFKAJS_NO_PARTITIONER_WARNING = '1'
const { Kafka, logLevel } = require(require.resolve('kafkajs', { paths: [library] }))

async function main () {
  const kafka = new Kafka({ brokers: [address], logLevel: logLevel.NOTHING })
  const producer = kafka.producer({ transactionalId, maxInFlightRequests: 1, idempotent: true })
  await producer.connect()
  for (const [number, step] of steps.entries()) {
    const transaction = await producer.transaction()
    await transaction.send({ topic: 'out', messages: [{ value: `${number}` }] })
    await transaction.sendOffsets({ consumerGroupId: 'g', topics: [{ topic: 'in', partitions: [{ partition: 0, offset: `${number}` }] }] })
    if (step === 'reconnect') {
      await producer.disconnect()
      await producer.connect()
    }
    await (step === 'abort' ? transaction.abort() : transaction.commit())
  }
  await producer.disconnect()
}

main().catch((error) => {
  console.error(error)
  process.exit(1)
})
