// Runs the transactions of tests/tests/chaos/serializability through TiKV's Go client. clients.rs has the protocol.
//
//	interpreter SCHEDULERS optimistic|pessimistic
package main

import (
	"context"
	"encoding/json"
	"math/rand/v2"
	"os"
	"strings"
	"time"

	"github.com/pingcap/log"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	timeout    = 5 * time.Second
	lockWaitMs = 1000
)

type pair [2]string

type step struct {
	Op, Key, Value, Start, End string
	Limit                      int
	Reverse                    bool
}

type response struct {
	Outcome    string   `json:"outcome"`
	Results    [][]pair `json:"results,omitempty"`
	CommitMode string   `json:"commit_mode,omitempty"`
	Error      string   `json:"error,omitempty"`
}

// execute runs a step, and returns the pairs that it reads.
func execute(ctx context.Context, txn *transaction.KVTxn, step step) ([]pair, error) {
	key := []byte(step.Key)
	switch step.Op {
	case "get":
		entry, err := txn.Get(ctx, key)
		if tikverr.IsErrNotFound(err) {
			return nil, nil
		}
		return []pair{{step.Key, string(entry.Value)}}, err
	case "scan":
		return scan(txn, step)
	}

	// The lock is taken as of the snapshot, so it fails if the transaction may have read an outdated value.
	if txn.IsPessimistic() {
		if err := txn.LockKeys(ctx, kv.NewLockCtx(txn.StartTS(), lockWaitMs, time.Now()), key); err != nil {
			return nil, err
		}
	}
	if step.Op == "delete" {
		return nil, txn.Delete(key)
	}
	return nil, txn.Set(key, []byte(step.Value))
}

func scan(txn *transaction.KVTxn, step step) (pairs []pair, err error) {
	open, from, to := txn.Iter, step.Start, step.End
	if step.Reverse {
		open, from, to = txn.IterReverse, step.End, step.Start
	}
	iterator, err := open([]byte(from), []byte(to))
	if err != nil {
		return nil, err
	}
	defer iterator.Close()

	for err == nil && iterator.Valid() && len(pairs) < step.Limit {
		pairs = append(pairs, pair{string(iterator.Key()), string(iterator.Value())})
		err = iterator.Next()
	}
	return pairs, err
}

func run(client *txnkv.Client, isPessimistic bool, steps []step) response {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	// Not at once: the client releases locks in the background, with this context.
	time.AfterFunc(timeout, cancel)

	txn, err := client.Begin()
	if err != nil {
		return response{Outcome: "failed", Error: err.Error()}
	}
	defer txn.Rollback()
	txn.SetPessimistic(isPessimistic)
	txn.SetEnableAsyncCommit(rand.IntN(2) == 0)
	txn.SetEnable1PC(rand.IntN(2) == 0)

	// The client may fall back to another mode, so ask which one it has used.
	var info transaction.TxnInfo
	txn.SetCommitCallback(func(text string, _ error) { must(json.Unmarshal([]byte(text), &info)) })

	var results [][]pair
	for _, step := range steps {
		pairs, err := execute(ctx, txn, step)
		if err != nil {
			return response{Outcome: "failed", Error: err.Error()}
		}
		results = append(results, pairs)
	}

	switch err := txn.Commit(ctx); {
	case err == nil:
		return response{Outcome: "committed", Results: results, CommitMode: info.TxnCommitMode}
	case tikverr.IsErrWriteConflict(err):
		return response{Outcome: "failed", Error: err.Error()}
	default:
		return response{Outcome: "unknown", Results: results, Error: err.Error()}
	}
}

func main() {
	logger, properties, err := log.InitLoggerWithWriteSyncer(&log.Config{Level: "fatal"}, os.Stderr, os.Stderr)
	must(err)
	log.ReplaceGlobals(logger, properties)
	client, err := txnkv.NewClient(strings.Split(os.Args[1], ","))
	must(err)

	responses := json.NewEncoder(os.Stdout)
	for requests := json.NewDecoder(os.Stdin); requests.More(); {
		var steps []step
		must(requests.Decode(&steps))
		must(responses.Encode(run(client, os.Args[2] == "pessimistic", steps)))
	}
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}
