package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

func (s shop) orders(ctx context.Context) (jetstream.Stream, error) {
	return s.js.CreateStream(ctx, jetstream.StreamConfig{
		Name: "ORDERS", Subjects: []string{"orders.>"}, Replicas: s.replicas,
	})
}

// checkout stores up to ten orders a second, each exactly once.
func (s shop) checkout(ctx context.Context) error {
	if _, err := s.orders(ctx); err != nil {
		return err
	}
	for number := time.Now().UnixMilli(); ; number++ { // A later run reuses no number.
		order := fmt.Sprint("order-", number)
		// With the customer in the subject, the operator can have the customers take turns.
		subject := fmt.Sprint("orders.customer-", number%3)
		err := retry(func() error {
			_, err := s.js.Publish(ctx, subject, []byte(order), jetstream.WithMsgID(order))
			return err
		})
		if err != nil {
			return err
		}
		fmt.Println("stored", order)
		time.Sleep(100 * time.Millisecond)
	}
}

// packing works on each order at least once.
func (s shop) packing(ctx context.Context) error {
	orders, err := s.orders(ctx)
	if err != nil {
		return err
	}
	consumer, err := orders.CreateOrUpdateConsumer(ctx, jetstream.ConsumerConfig{Durable: "packing"})
	if err != nil {
		return err
	}
	consuming, err := consumer.Consume(func(message jetstream.Msg) {
		fmt.Println("packed", string(message.Data()))
		if err := message.Ack(); err != nil {
			log.Println(err)
		}
	}, jetstream.ConsumeErrHandler(func(_ jetstream.ConsumeContext, err error) { log.Println(err) }))
	if err != nil {
		return err
	}
	<-consuming.Closed()
	return errors.New("the library has stopped consuming")
}

// audit replays the orders from a sequence, in order and each once, and then follows the new ones.
func (s shop) audit(ctx context.Context) error {
	first, err := strconv.ParseUint(cmp.Or(os.Getenv("SHOP_AUDIT_FROM"), "1"), 10, 64)
	if err != nil {
		return err
	}
	orders, err := s.orders(ctx)
	if err != nil {
		return err
	}
	consumer, err := orders.OrderedConsumer(ctx, jetstream.OrderedConsumerConfig{
		DeliverPolicy: jetstream.DeliverByStartSequencePolicy, OptStartSeq: first,
	})
	if err != nil {
		return err
	}
	messages, err := consumer.Messages()
	if err != nil {
		return err
	}
	for {
		message, err := messages.Next()
		if err != nil {
			return err
		}
		fmt.Println("audited", string(message.Data()))
	}
}
