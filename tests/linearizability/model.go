package main

import (
	"fmt"

	"github.com/anishathalye/porcupine"
)

// register is the state of one key. The zero value is an absent key.
type register struct {
	exists bool
	value  string
	// The revision, or a lower bound if the write's outcome was unknown and no get has returned it yet.
	revision uint64
	isBound  bool
	// The time at which the write was called, which is not after the start of its TTL.
	written int64
	// Whether the end of the history has been reached.
	hasEnded bool
}

// endOfHistory is an operation that follows every response. See apply.
var endOfHistory = operation{Kind: "end"}

var model = porcupine.Model{
	Init: func() any { return register{} },
	Step: func(state, input, _ any) (bool, any) { return step(state.(register), input.(operation)) },
	DescribeOperation: func(input, _ any) string {
		return input.(operation).String()
	},
	DescribeState: func(state any) string { return fmt.Sprintf("%+v", state) },
}

// step reports whether an operation can have had its outcome in this state, and returns the next state.
//
// A value expires when the first operation needs that, but not before its TTL has passed, and it never returns.
func step(state register, op operation) (bool, register) {
	isValid, next := apply(state, op)
	mayExpire := op.TTL > 0 && (op.Outcome == unknown || op.Return >= state.written+op.TTL)
	if !isValid && mayExpire {
		return apply(register{revision: state.revision}, op)
	}
	return isValid, next
}

// apply is step without expiry.
//
// A write with an unknown outcome takes effect at any time after its call, or never. "Never" is allowed only
// after endOfHistory: otherwise the checker would try every position for each write that had no effect.
func apply(state register, op operation) (bool, register) {
	switch {
	case op == endOfHistory:
		state.hasEnded = true
		return true, state
	case op.Kind == get && op.Outcome == notFound:
		return !state.exists, state
	case op.Kind == get:
		isRevision := op.Revision == state.revision || state.isBound && op.Revision > state.revision
		isCurrent := state.exists && op.Value == state.value && isRevision
		return isCurrent, register{exists: true, value: op.Value, revision: op.Revision, written: state.written}
	case op.Outcome == conflict:
		return !state.accepts(op), state
	case op.Outcome == ok:
		isValid := state.accepts(op) && op.Revision > state.revision
		return isValid, register{exists: true, value: op.Value, revision: op.Revision, written: op.Call}
	case state.hasEnded:
		return true, state
	default:
		next := register{exists: true, value: op.Value, revision: state.revision + 1, isBound: true, written: op.Call}
		return state.accepts(op), next
	}
}

// accepts reports whether a write's condition holds. A client expects only revisions that a response has
// shown, so no update expects a revision of which only a bound is known.
func (state register) accepts(write operation) bool {
	if write.Kind == create {
		return !state.exists
	}
	return state.exists && !state.isBound && state.revision == write.Expected
}
