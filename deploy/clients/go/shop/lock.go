package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

// scheduler works only while it holds a lock. Another instance takes over once the lock has expired.
func (s shop) scheduler(ctx context.Context) error {
	locks, err := s.js.CreateKeyValue(ctx, jetstream.KeyValueConfig{
		Bucket: "locks", Replicas: s.replicas,
		TTL: 15 * time.Second, // Outlasts two requests that time out.
	})
	if err != nil {
		return err
	}
	owner := rand.Text()
	for {
		revision, err := hold(ctx, locks, "scheduler", owner)
		if err == nil {
			// Revisions only grow, so other systems can use them to refuse a former holder.
			fmt.Println("scheduled", revision)
		} else if !errors.Is(err, jetstream.ErrKeyExists) {
			log.Println("locking again:", err)
		}
		time.Sleep(500 * time.Millisecond)
	}
}

// hold takes or renews a lock. It reads first, because a renewal that timed out may have been stored.
func hold(ctx context.Context, locks jetstream.KeyValue, key, owner string) (uint64, error) {
	entry, err := locks.Get(ctx, key)
	switch {
	case errors.Is(err, jetstream.ErrKeyNotFound):
		return locks.Create(ctx, key, []byte(owner))
	case err != nil:
		return 0, err
	case string(entry.Value()) != owner:
		return 0, jetstream.ErrKeyExists
	default:
		return locks.Update(ctx, key, []byte(owner), entry.Revision())
	}
}
