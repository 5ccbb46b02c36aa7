// The parts of the shop that are written in Go. Each runs until it is stopped.
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

type shop struct {
	js       jetstream.JetStream
	replicas int
}

func main() {
	log.Fatal(run(context.Background(), os.Args[1:]))
}

func run(ctx context.Context, arguments []string) error {
	parts := map[string]func(shop, context.Context) error{
		"checkout": shop.checkout, "packing": shop.packing, "audit": shop.audit,
		"catalog": shop.catalog, "display": shop.display, "scheduler": shop.scheduler,
	}
	if len(arguments) != 1 || parts[arguments[0]] == nil {
		return errors.New("usage: shop checkout|packing|audit|catalog|display|scheduler")
	}
	replicas, err := strconv.Atoi(cmp.Or(os.Getenv("SHOP_REPLICAS"), "3"))
	if err != nil {
		return err
	}
	options := []nats.Option{nats.MaxReconnects(-1)}
	if _, isSet := os.LookupEnv("SHOP_SHORT_WAITS"); isSet {
		// A server that loses power closes no connection. Only unanswered pings show that it is gone.
		options = append(options, nats.PingInterval(2*time.Second))
	}
	nc, err := nats.Connect(cmp.Or(os.Getenv("NATS_URL"), nats.DefaultURL), options...)
	if err != nil {
		return err
	}
	defer nc.Close()
	js, err := jetstream.New(nc)
	if err != nil {
		return err
	}
	return parts[arguments[0]](shop{js, replicas}, ctx)
}

// retry repeats an idempotent write until it has succeeded or is refused.
func retry(write func() error) error {
	deadline := time.Now().Add(100 * time.Second) // Within the duplicate window.
	for {
		err := write()
		if !isTemporary(err) || time.Now().After(deadline) {
			return err
		}
		log.Println("writing again:", err)
		time.Sleep(250 * time.Millisecond)
	}
}

func isTemporary(err error) bool {
	if refusal, ok := errors.AsType[*jetstream.APIError](err); ok {
		return refusal.Code == 503 // Includes 60002.
	}
	return errors.Is(err, jetstream.ErrNoStreamResponse) || errors.Is(err, nats.ErrNoResponders) ||
		errors.Is(err, context.DeadlineExceeded)
}
