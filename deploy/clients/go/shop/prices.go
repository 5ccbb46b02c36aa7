package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

func (s shop) prices(ctx context.Context) (jetstream.KeyValue, error) {
	return s.js.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: "prices", Replicas: s.replicas})
}

// catalog adds the prices of up to two new articles a second.
func (s shop) catalog(ctx context.Context) error {
	prices, err := s.prices(ctx)
	if err != nil {
		return err
	}
	for number := time.Now().UnixMilli(); ; number++ {
		article := fmt.Sprint("article-", number)
		err := retry(func() error {
			_, err := prices.Create(ctx, article, []byte("9.90"))
			return err
		})
		// The key exists if only the response to an earlier attempt was lost.
		if err != nil && !errors.Is(err, jetstream.ErrKeyExists) {
			return err
		}
		fmt.Println("priced", article)
		time.Sleep(500 * time.Millisecond)
	}
}

// display shows the current prices, and then every change.
func (s shop) display(ctx context.Context) error {
	prices, err := s.prices(ctx)
	if err != nil {
		return err
	}
	watcher, err := prices.WatchAll(ctx)
	if err != nil {
		return err
	}
	for entry := range watcher.Updates() {
		if entry != nil { // nil marks the end of the current values.
			fmt.Println("displayed", entry.Key())
		}
	}
	return errors.New("the library has stopped watching")
}
