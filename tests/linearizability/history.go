package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"

	"github.com/anishathalye/porcupine"
)

// The kinds of operations.
const (
	get    = "get"
	create = "create"
	update = "update"
)

// The outcomes of operations.
const (
	ok       = "ok"
	notFound = "not_found" // of a get
	conflict = "conflict"  // of a write whose condition did not hold
	unknown  = "unknown"   // of a write that timed out or failed otherwise
)

// operation is one line of a history.
type operation struct {
	Client  int    `json:"client"`
	Key     string `json:"key"`
	Kind    string `json:"kind"`
	Outcome string `json:"outcome"`
	// The value written or read.
	Value string `json:"value"`
	// The revision that an update expects.
	Expected uint64 `json:"expected"`
	// The revision in the response.
	Revision uint64 `json:"revision"`
	// The times of the request and the response, on one monotonic clock.
	Call   int64 `json:"call"`
	Return int64 `json:"return"`
	// How long each value of the key lives, or 0 if it does not expire.
	TTL int64 `json:"ttl"`
}

func (op operation) String() string {
	return fmt.Sprintf("%s(%q, expected %d) -> %s, revision %d", op.Kind, op.Value, op.Expected, op.Outcome, op.Revision)
}

func (op operation) validate() error {
	isGet := op.Kind == get && (op.Outcome == ok || op.Outcome == notFound)
	isWrite := (op.Kind == create || op.Kind == update) &&
		(op.Outcome == ok || op.Outcome == conflict || op.Outcome == unknown)
	if !isGet && !isWrite {
		return fmt.Errorf("no operation of kind %q has the outcome %q", op.Kind, op.Outcome)
	}
	if op.Return < op.Call {
		return errors.New("it returns before it is called")
	}
	return nil
}

// readHistory returns the operations of each key, each list closed by endOfHistory.
func readHistory(input io.Reader) (map[string][]porcupine.Operation, error) {
	decoder := json.NewDecoder(input)
	decoder.DisallowUnknownFields()
	keys := map[string][]porcupine.Operation{}
	for number := 1; ; number++ {
		var op operation
		err := decoder.Decode(&op)
		if err == io.EOF {
			break
		}
		if err == nil {
			err = op.validate()
		}
		if err != nil {
			return nil, fmt.Errorf("operation %d: %w", number, err)
		}
		entry := porcupine.Operation{ClientId: op.Client, Input: op, Call: op.Call, Return: op.Return}
		if op.Outcome == unknown {
			entry.Return = math.MaxInt64
		}
		keys[op.Key] = append(keys[op.Key], entry)
	}
	if len(keys) == 0 {
		return nil, errors.New("the history is empty")
	}
	end := porcupine.Operation{Input: endOfHistory, Call: math.MaxInt64 - 1, Return: math.MaxInt64 - 1}
	for key := range keys {
		keys[key] = append(keys[key], end)
	}
	return keys, nil
}
