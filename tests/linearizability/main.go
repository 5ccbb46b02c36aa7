// Command check-history checks a history of key-value operations for linearizability with Porcupine.
//
//	check-history HISTORY
//
// HISTORY has one JSON object per operation; see history.go. The exit status is 0 if the history is
// linearizable, 1 if it is not, and 2 if it could not be checked. For the first key that fails, Porcupine's
// diagram is written to HISTORY.html.
package main

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// The limit for one key.
const checkTimeout = time.Minute

var errNotLinearizable = errors.New("not linearizable")

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: check-history HISTORY")
		os.Exit(2)
	}
	err := check(os.Args[1])
	if err == nil {
		return
	}
	fmt.Fprintln(os.Stderr, err)
	if errors.Is(err, errNotLinearizable) {
		os.Exit(1)
	}
	os.Exit(2)
}

// check checks each key on its own, which suffices because linearizability is compositional.
func check(path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	keys, err := readHistory(file)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		result, info := porcupine.CheckOperationsVerbose(model, keys[key], checkTimeout)
		switch result {
		case porcupine.Ok:
		case porcupine.Unknown:
			return fmt.Errorf("key %q: no result after %v", key, checkTimeout)
		case porcupine.Illegal:
			printOperations(keys[key])
			violation := fmt.Errorf("key %q is %w; see %s.html", key, errNotLinearizable, path)
			return errors.Join(violation, porcupine.VisualizePath(model, info, path+".html"))
		}
	}
	fmt.Printf("%d keys are linearizable\n", len(keys))
	return nil
}

func printOperations(history []porcupine.Operation) {
	for _, entry := range history {
		if op := entry.Input.(operation); op != endOfHistory {
			fmt.Printf("%d to %d, client %d: %v\n", op.Call, op.Return, op.Client, op)
		}
	}
}
