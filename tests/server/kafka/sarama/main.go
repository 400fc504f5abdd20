// With a broker's address, a transactional ID and steps, this runs the steps of kafkajs_client.cjs.
// With only an address, it starts a consumer of "out" and prints the first value.
package main

import (
	"fmt"
	"os"
	"strconv"

	"github.com/IBM/sarama"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	brokers, config := os.Args[1:2], sarama.NewConfig()
	if len(os.Args) == 2 {
		partition := must(must(sarama.NewConsumer(brokers, config)).ConsumePartition("out", 0, sarama.OffsetOldest))
		fmt.Print(string((<-partition.Messages()).Value))
		return
	}
	config.Net.MaxOpenRequests = 1
	config.Producer.Idempotent, config.Producer.Return.Successes = true, true
	config.Producer.RequiredAcks, config.Producer.Transaction.ID = sarama.WaitForAll, os.Args[2]
	client := must(sarama.NewClient(brokers, config))
	producer := must(sarama.NewSyncProducerFromClient(client))
	for number, step := range os.Args[3:] {
		check(producer.BeginTxn())
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: "out", Value: sarama.StringEncoder(strconv.Itoa(number))})
		check(err)
		check(producer.AddOffsetsToTxn(map[string][]*sarama.PartitionOffsetMetadata{"in": {{Offset: int64(number)}}}, "g"))
		if step == "reconnect" {
			check(must(client.TransactionCoordinator(os.Args[2])).Close())
		}
		if step == "abort" {
			check(producer.AbortTxn())
		} else {
			check(producer.CommitTxn())
		}
	}
}
