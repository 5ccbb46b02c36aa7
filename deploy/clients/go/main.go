// Stores 1000 orders, each once, and then bills them until it is stopped.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"golang.org/x/sync/errgroup"
)

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	nc, err := nats.Connect(cmp.Or(os.Getenv("NATS_URL"), nats.DefaultURL),
		nats.MaxReconnects(-1), nats.PingInterval(2*time.Second))
	if err != nil {
		return err
	}
	defer nc.Close()
	js, err := jetstream.New(nc)
	if err != nil {
		return err
	}
	stream, err := js.CreateStream(ctx, jetstream.StreamConfig{
		Name: "ORDERS", Subjects: []string{"orders.>"}, Replicas: 3,
	})
	if err != nil {
		return err
	}
	billing, err := stream.CreateOrUpdateConsumer(ctx, jetstream.ConsumerConfig{
		Durable: "billing", AckPolicy: jetstream.AckExplicitPolicy, AckWait: 5 * time.Second,
	})
	if err != nil {
		return err
	}

	publishes, publishing := errgroup.WithContext(ctx)
	publishes.SetLimit(100) // Publishes in flight share a sync.
	for order := 1; order <= 1000; order++ {
		publishes.Go(func() error { return publish(publishing, js, order) })
	}
	if err := publishes.Wait(); err != nil {
		return err
	}
	fmt.Println("stored 1000 orders")

	for {
		if err := billBatch(ctx, billing); err != nil {
			log.Println("fetching again:", err)
			time.Sleep(250 * time.Millisecond)
		}
	}
}

func publish(ctx context.Context, js jetstream.JetStream, order int) error {
	id, body := fmt.Sprintf("order-%d", order), fmt.Appendf(nil, "order %d", order)
	deadline := time.Now().Add(time.Minute) // Within the duplicate window.
	for {
		_, err := js.Publish(ctx, "orders.new", body, jetstream.WithMsgID(id))
		if !isTemporary(err) || time.Now().After(deadline) {
			return err
		}
		time.Sleep(250 * time.Millisecond)
	}
}

func isTemporary(err error) bool {
	if refusal, ok := errors.AsType[*jetstream.APIError](err); ok {
		return refusal.Code == 503 // Includes 60002.
	}
	return errors.Is(err, jetstream.ErrNoStreamResponse) || errors.Is(err, context.DeadlineExceeded)
}

func billBatch(ctx context.Context, billing jetstream.Consumer) error {
	batch, err := billing.Fetch(100, jetstream.FetchMaxWait(time.Second))
	if err != nil {
		return err
	}
	var acks errgroup.Group
	for message := range batch.Messages() {
		fmt.Println("billed", string(message.Data())) // Your work, which may be repeated.
		acks.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
			defer cancel()
			return message.DoubleAck(ctx)
		})
	}
	return errors.Join(acks.Wait(), batch.Error())
}
