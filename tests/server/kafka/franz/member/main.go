// Reads a topic in the group of the same name until it gets input, and prints each event.
//
// Usage: member ADDRESSES TOPIC
package main

import (
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

func report(event string) func(context.Context, *kgo.Client, map[string][]int32) {
	return func(_ context.Context, client *kgo.Client, partitions map[string][]int32) {
		if event == "revoked" {
			if err := client.CommitUncommittedOffsets(context.Background()); err != nil {
				fmt.Fprintln(os.Stderr, err)
			}
		}
		for _, number := range partitions[os.Args[2]] {
			fmt.Println("franz", event, number)
		}
	}
}

func main() {
	client, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.DisableClientMetrics(),
		kgo.ConsumerGroup(os.Args[2]), kgo.ConsumeTopics(os.Args[2]), kgo.ServerSideBalancer(),
		kgo.OnPartitionsAssigned(report("assigned")), kgo.OnPartitionsRevoked(report("revoked")),
		kgo.OnPartitionsLost(report("lost")),
	)
	if err != nil {
		panic(err)
	}
	defer client.Close()
	running, stop := context.WithCancel(context.Background())
	go func() {
		fmt.Scanln()
		stop()
	}()
	for running.Err() == nil {
		client.PollFetches(running).EachRecord(func(r *kgo.Record) { fmt.Println("franz read", string(r.Value)) })
	}
}
