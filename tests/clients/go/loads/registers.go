package main

import (
	"encoding/json"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// An access is a get, a put or a swap of a register. Values are unique, and a register begins empty.
type access struct {
	Client                    int
	Key, Kind, Old, New, Seen string
	Began, Ended              int64
	Unknown                   bool
}

var register = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, _ any) (bool, any) {
		it := input.(access)
		possible := it.Kind == "put" || it.Unknown || it.Seen == state
		if it.Kind == "put" || it.Kind == "swap" && it.Old == state {
			state = it.New
		}
		return possible, state
	},
}

func judgeRegisters(file string) {
	text, err := os.ReadFile(file)
	must(err)
	var all []access
	must(json.Unmarshal(text, &all))
	seen, histories := map[string]bool{}, map[string][]porcupine.Operation{}
	for _, it := range all {
		seen[it.Seen] = true
	}
	for _, it := range all {
		if it.Unknown {
			it.Ended = math.MaxInt64
		}
		// A write that has left no trace may as well not have happened, and would double the search.
		if !it.Unknown || it.Kind != "get" && seen[it.New] {
			operation := porcupine.Operation{ClientId: it.Client, Input: it, Call: it.Began, Return: it.Ended}
			histories[it.Key] = append(histories[it.Key], operation)
		}
	}
	judged := 0
	for key, history := range histories {
		if result := porcupine.CheckOperationsTimeout(register, history, 30*time.Second); result != porcupine.Ok {
			say("bad", "registers", "Porcupine's result for %s in %s: %s", key, file, result)
		}
		judged += len(history)
		end := slices.MaxFunc(all, func(a, b access) int { return int(a.Ended - b.Ended) }).Ended
		stale := porcupine.Operation{Input: access{Kind: "get"}, Call: end + 1, Return: end + 2}
		if porcupine.CheckOperationsTimeout(register, append(history, stale), 30*time.Second) != porcupine.Illegal {
			say("bad", "registers", "Porcupine does not find a stale read that was added to %s", key)
		}
	}
	say("good", "registers", "Porcupine finds %d operations linearizable, and not with a stale read added", judged)
}
