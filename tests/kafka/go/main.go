// Command spanning works through a partitioned stream with nats.go, and prints each message that it acks.
//
//	spanning URL STREAM COUNT
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func require(holds bool, what string) {
	if !holds {
		log.Panic(what)
	}
}

func main() {
	ctx, name, count := context.Background(), os.Args[2], must(strconv.Atoi(os.Args[3]))
	connection := must(nats.Connect(os.Args[1], nats.ErrorHandler(func(_ *nats.Conn, _ *nats.Subscription, err error) {
		log.Panic(err)
	})))
	stream := must(must(jetstream.New(connection)).Stream(ctx, name))
	consumer := must(stream.CreateOrUpdateConsumer(ctx, jetstream.ConsumerConfig{Durable: "go"}))
	require(consumer.CachedInfo().NumPending == uint64(count), "the info counts all partitions")
	fetch := func(batch int, wait time.Duration) (messages []jetstream.Msg) {
		for message := range must(consumer.Fetch(batch, jetstream.FetchMaxWait(wait))).Messages() {
			messages = append(messages, message)
		}
		return messages
	}
	ack := func(message jetstream.Msg) {
		require(message.DoubleAck(ctx) == nil, "an ack is confirmed")
		fmt.Println(string(message.Data()))
	}
	names := func() (found []string) {
		for info := range stream.ListConsumers(ctx).Info() {
			found = append(found, info.Name)
		}
		return found
	}

	first := fetch(count/2, 10*time.Second)
	require(len(first) == count/2, "a fetch gets its batch")
	require(first[0].Nak() == nil, "a nak is sent")
	for _, message := range first[1:] {
		ack(message)
	}

	must(stream.PauseConsumer(ctx, "go", time.Now().Add(time.Hour)))
	require(len(fetch(1, 200*time.Millisecond)) == 0, "a paused consumer delivers nothing")
	must(stream.ResumeConsumer(ctx, "go"))

	rest := make(chan jetstream.Msg, count)
	consuming := must(consumer.Consume(func(message jetstream.Msg) { rest <- message }))
	for range count - len(first) + 1 {
		ack(<-rest)
	}
	consuming.Stop()
	info := must(consumer.Info(ctx))
	require(info.NumPending == 0 && info.NumAckPending == 0, "nothing is left")

	require(slices.Contains(names(), "go"), "the consumer is listed")
	require(stream.DeleteConsumer(ctx, "go") == nil, "the consumer is deleted")
	require(!slices.Contains(names(), "go"), "a deleted consumer is not listed")

	var refusal *jetstream.APIError
	_, err := stream.OrderedConsumer(ctx, jetstream.OrderedConsumerConfig{})
	require(errors.As(err, &refusal) && refusal.ErrorCode == 60118, "an ordered consumer is refused")

	// The older API compares each heartbeat with the last delivery, and reports a difference to the error handler.
	options := []nats.SubOpt{nats.BindStream(name), nats.IdleHeartbeat(time.Second), nats.EnableFlowControl()}
	push := must(must(connection.JetStream()).SubscribeSync("", options...))
	for range count {
		require(must(push.NextMsg(10*time.Second)).Ack() == nil, "an ack is sent")
	}
	_, err = push.NextMsg(1500 * time.Millisecond)
	require(errors.Is(err, nats.ErrTimeout), "each message is pushed once")
}
