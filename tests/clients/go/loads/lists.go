package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
)

// An appender is a transaction that has read some lists, and appends its id to some of these.
type appender struct {
	id                string
	read              map[string]string
	written           []string
	began, ended      time.Time
	startTS, commitTS uint64
	err               error
}

// lists works in rounds, each of which begins with empty lists and is judged by itself.
func lists(db database) load {
	var keys []string
	empty := map[string]string{}
	for i := range 16 {
		keys = append(keys, fmt.Sprintf("append/%02d", i))
		empty[keys[i]] = ","
	}
	return func(running context.Context) string {
		judged := 0
		for round := 0; running.Err() == nil; round++ {
			db.settle("lists", nil, empty)
			history := appendForAWhile(running, db, keys, round)
			if err := judgeLists(history, db.settle("lists", keys, nil)); err != nil {
				say("bad", "lists", "%v", err)
			}
			judged += len(history)
		}
		return fmt.Sprintf("%d transactions had snapshot isolation, in the order of real time", judged)
	}
}

func appendForAWhile(running context.Context, db database, keys []string, round int) (history []appender) {
	running, cancel := context.WithTimeout(running, 30*time.Second)
	defer cancel()
	var mutex sync.Mutex
	pace(running, fmt.Sprint("lists", round), 3, 5, func(_ int, rng *rand.Rand) {
		drawn := rng.Perm(len(keys))
		own := []string{keys[drawn[0]], keys[drawn[1]], keys[drawn[2]]}
		it := appender{id: fmt.Sprintf("%x", rng.Uint64()), written: own[:1+rng.IntN(2)], began: time.Now()}
		change := func(found map[string]string) map[string]string {
			it.read = found
			longer := map[string]string{}
			for _, key := range it.written {
				longer[key] = found[key] + it.id + ","
			}
			return longer
		}
		it.err = attempt("lists", func(ctx context.Context) (err error) {
			it.startTS, it.commitTS, err = db.update(ctx, rng.IntN(ways), own, change)
			return err
		})
		it.ended = time.Now()
		mutex.Lock()
		defer mutex.Unlock()
		if it.read != nil {
			history = append(history, it)
		}
	})
	return history
}

func (a appender) isIn(list string) bool { return strings.Contains(list, ","+a.id+",") }

// judgeLists needs no search: the final lists give the order of all writes, and the outcomes that were unknown.
func judgeLists(history []appender, final map[string]string) error {
	for _, it := range history {
		committed := it.err == nil || !tikverr.IsErrWriteConflict(it.err) && it.isIn(final[it.written[0]])
		for key, list := range it.read {
			if !strings.HasPrefix(final[key], list) {
				return fmt.Errorf("%d has read what did not stay in %s: %s", it.startTS, key, list)
			}
		}
		for _, key := range it.written {
			if it.isIn(final[key]) != committed {
				return fmt.Errorf("the outcome of %d (error: %v) is not that in %s", it.startTS, it.err, key)
			}
		}
		for _, reader := range history {
			var seen []bool
			for _, key := range it.written {
				if list, ok := reader.read[key]; ok {
					seen = append(seen, it.isIn(list))
				}
			}
			switch {
			case len(seen) == 0:
			case slices.Contains(seen, !seen[0]):
				return fmt.Errorf("%d has seen a part of %d", reader.startTS, it.startTS)
			case it.err == nil && seen[0] != (it.commitTS <= reader.startTS):
				return fmt.Errorf("the snapshot at %d is wrong about the commit at %d", reader.startTS, it.commitTS)
			case it.err == nil && !seen[0] && it.ended.Before(reader.began):
				return fmt.Errorf("%d has missed the earlier commit at %d", reader.startTS, it.commitTS)
			}
		}
	}
	return nil
}
