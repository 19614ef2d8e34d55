// Checks a history of tests/tests/chaos/serializability for strict serializability.
//
//	checker FILE
//
// A history is strictly serializable if it is linearizable with each transaction as one operation on the whole
// database. So Porcupine can judge it, without any timestamp of Skerry's. The first line of output is its verdict: Ok,
// Illegal, or Unknown if the search timed out.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const searchTimeout = 5 * time.Minute

// A pair is a key and its value.
type pair [2]string

// A step is one call within a transaction.
type step struct {
	Op, Key, Value, Start, End string
	Limit                      int
	Reverse                    bool
}

// A transaction is one line of the history. Results has the pairs that each step returned.
type transaction struct {
	Client       string
	Began, Ended int64
	Outcome      string
	Steps        []step
	Results      [][]pair
}

// A database has the value of each key. Keys are lowercase letters, and a missing key has an empty value.
type database [26]string

// execute runs a step, and returns the pairs that it reads.
func (data *database) execute(step step) []pair {
	switch step.Op {
	case "get", "get_for_update":
		return data.scan(step.Key, step.Key+"\x00")
	case "scan":
		pairs := data.scan(step.Start, step.End)
		if step.Reverse {
			slices.Reverse(pairs)
		}
		return pairs[:min(len(pairs), step.Limit)]
	case "put":
		data[step.Key[0]-'a'] = step.Value
	case "delete":
		data[step.Key[0]-'a'] = ""
	default:
		log.Fatalf("unknown step %q", step.Op)
	}
	return nil
}

func (data *database) scan(start, end string) (pairs []pair) {
	for index, value := range data {
		if key := string(rune('a' + index)); value != "" && start <= key && key < end {
			pairs = append(pairs, pair{key, value})
		}
	}
	return pairs
}

// A state is the database between two transactions.
type state struct {
	data database
	// Whether the history has ended. A transaction with an unknown outcome that comes after the end did not commit.
	hasEnded bool
}

// An endOfHistory is the operation that follows all transactions whose outcome is known.
type endOfHistory struct{}

var model = porcupine.Model{
	Init: func() any { return state{} },
	Step: func(before, input, _ any) (bool, any) {
		current := before.(state)
		if input == (endOfHistory{}) || current.hasEnded {
			return true, state{hasEnded: true}
		}

		txn := input.(*transaction)
		for index, step := range txn.Steps {
			if !slices.Equal(current.data.execute(step), txn.Results[index]) {
				return false, before
			}
		}
		return true, current
	},
}

// operations converts a history to Porcupine's input. It omits failed transactions, so no read may see their writes.
func operations(history []*transaction) []porcupine.Operation {
	valuesRead := map[string]bool{}
	for _, txn := range history {
		for _, pair := range slices.Concat(txn.Results...) {
			valuesRead[pair[1]] = true
		}
	}
	mayHaveBeenRead := func(step step) bool {
		return step.Op == "delete" || step.Op == "put" && valuesRead[step.Value]
	}

	all := []porcupine.Operation{{Input: endOfHistory{}, Call: math.MaxInt64 - 1, Return: math.MaxInt64}}
	for _, txn := range history {
		switch {
		case txn.Outcome == "committed":
			all = append(all, porcupine.Operation{Input: txn, Call: txn.Began, Return: txn.Ended})
		// It may commit at any later time. If no write of it was read, it would only double the search.
		case txn.Outcome == "unknown" && slices.ContainsFunc(txn.Steps, mayHaveBeenRead):
			all = append(all, porcupine.Operation{Input: txn, Call: txn.Began, Return: math.MaxInt64})
		}
	}
	return all
}

// firstMisfit returns the transaction that ended first among those that are not in the longest serial order.
func firstMisfit(all []porcupine.Operation, orders [][]int) any {
	var longest []int
	for _, order := range orders {
		if len(order) > len(longest) {
			longest = order
		}
	}

	first := all[0]
	for index, operation := range all {
		if operation.Return < first.Return && !slices.Contains(longest, index) {
			first = operation
		}
	}
	return first.Input
}

func readHistory(path string) (history []*transaction) {
	file, err := os.Open(path)
	if err != nil {
		log.Fatal(err)
	}
	defer file.Close()

	for decoder := json.NewDecoder(file); decoder.More(); {
		txn := new(transaction)
		if err := decoder.Decode(txn); err != nil {
			log.Fatal(err)
		}
		history = append(history, txn)
	}
	return history
}

func main() {
	all := operations(readHistory(os.Args[1]))
	verdict, search := porcupine.CheckOperationsVerbose(model, all, searchTimeout)
	fmt.Println(verdict)
	if verdict == porcupine.Illegal {
		fmt.Printf("No serial order gets past %+v\n", firstMisfit(all, search.PartialLinearizations()[0]))
	}
}
