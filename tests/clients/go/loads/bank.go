package main

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

type database struct{ *txnkv.Client }

// The bits of a way to commit.
const (
	async = 1 << iota
	onePhase
	pessimistic
	ways
)

// update reads keys in one transaction, and commits the pairs that `change` returns. A missing key is empty.
func (db database) update(
	ctx context.Context, way int, keys []string, change func(found map[string]string) map[string]string,
) (startTS, commitTS uint64, err error) {
	txn, err := db.Begin()
	if err != nil {
		return 0, 0, err
	}
	defer txn.Rollback()
	txn.SetEnableAsyncCommit(way&async != 0)
	txn.SetEnable1PC(way&onePhase != 0)
	txn.SetPessimistic(way&pessimistic != 0)
	var wanted [][]byte
	for _, key := range keys {
		wanted = append(wanted, []byte(key))
	}
	if txn.IsPessimistic() {
		if err := txn.LockKeys(ctx, kv.NewLockCtx(txn.StartTS(), 1000, time.Now()), wanted...); err != nil {
			return 0, 0, err
		}
	}
	entries, err := txn.BatchGet(ctx, wanted)
	if err != nil {
		return 0, 0, err
	}
	found := map[string]string{}
	for key, entry := range entries {
		found[key] = string(entry.Value)
	}
	for key, value := range change(found) {
		must(txn.Set([]byte(key), []byte(value)))
	}
	err = txn.Commit(ctx)
	return txn.StartTS(), transaction.TxnProbe{KVTxn: txn}.GetCommitTS(), err
}

// settle reads keys and writes them back, with `pairs` over them. No earlier transaction can commit them afterwards.
func (db database) settle(load string, keys []string, pairs map[string]string) (all map[string]string) {
	insist(load, func(ctx context.Context) error {
		_, _, err := db.update(ctx, 0, keys, func(found map[string]string) map[string]string {
			all = found
			maps.Copy(all, pairs)
			return all
		})
		return err
	})
	return all
}

// bank moves money, and audits the total. Each teller counts its transfers in the same transactions. The keys are those
// that the mirror of tests/src/workload/watched_bank.rs expects.
func bank(db database) load {
	const accounts, balance, tellers = 90, 100, 4
	var keys []string
	first := map[string]string{}
	for i := range accounts + tellers {
		key, value := fmt.Sprintf("the-bank/account/%02d", i), balance
		if i >= accounts {
			key, value = fmt.Sprint("the-bank/teller/", i-accounts), 0
		}
		keys, first[key] = append(keys, key), strconv.Itoa(value)
	}
	db.settle("bank", nil, first)

	var counts [tellers]version
	var transfers, audits atomic.Int64
	audit := func(found map[string]string) map[string]string {
		total := 0
		for _, key := range keys[:accounts] {
			total += number(found[key])
		}
		if audits.Add(1); total != accounts*balance {
			say("bad", "bank", "an audit has found a total of %d", total)
		}
		return nil
	}
	transfer := func(ctx context.Context, teller int, rng *rand.Rand) error {
		drawn, amount, count := rng.Perm(accounts), 1+rng.IntN(50), &counts[teller]
		own := []string{keys[drawn[0]], keys[drawn[1]], keys[accounts+teller]}
		_, _, err := db.update(ctx, rng.IntN(ways), own, func(found map[string]string) map[string]string {
			count.observe("bank", own[2], number(found[own[2]]))
			count.attempted = count.certain + 1
			for i, difference := range []int{-amount, amount, 1} {
				found[own[i]] = strconv.Itoa(number(found[own[i]]) + difference)
			}
			return found
		})
		if err == nil {
			count.certain = count.attempted
			transfers.Add(1)
		}
		return err
	}
	return func(running context.Context) string {
		pace(running, "bank", tellers, 6, func(teller int, rng *rand.Rand) {
			attempt("bank", func(ctx context.Context) error { return transfer(ctx, teller, rng) })
			if rng.IntN(8) == 0 {
				attempt(reads, func(ctx context.Context) error {
					_, _, err := db.update(ctx, 0, keys, audit)
					return err
				})
			}
		})
		db.settle("bank", keys[:accounts], map[string]string{"the-bank/closed": "1"})
		insist(reads, func(ctx context.Context) error {
			_, _, err := db.update(ctx, 0, keys, func(found map[string]string) map[string]string {
				for teller, key := range keys[accounts:] {
					counts[teller].observe("bank", key, number(found[key]))
				}
				return audit(found)
			})
			return err
		})
		return fmt.Sprintf("none of %d transfers is lost, and %d audits had the total", transfers.Load(), audits.Load())
	}
}
