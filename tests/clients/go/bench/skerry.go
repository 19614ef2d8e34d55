package main

import (
	"bytes"
	"context"
	"errors"
	"os"
	"slices"
	"time"

	"github.com/pingcap/log"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const (
	// How long a pessimistic transaction waits for a lock before it begins again.
	lockWaitMs = 5000
	// How long the client may retry when it loads all regions.
	regionsBackoffMs = 20000
)

type skerry struct {
	raw *rawkv.Client
	txn *txnkv.Client
}

// connectSkerry also fills the caches of regions, so that lookups are not measured.
func connectSkerry(scheduler string) (system, error) {
	// By default the client logs to the output, which belongs to the responses.
	logger, properties, err := log.InitLoggerWithWriteSyncer(&log.Config{Level: "fatal"}, os.Stderr, os.Stderr)
	if err != nil {
		return nil, err
	}
	log.ReplaceGlobals(logger, properties)

	ctx := context.Background()
	raw, err := rawkv.NewClientWithOpts(ctx, []string{scheduler})
	if err != nil {
		return nil, err
	}
	txn, err := txnkv.NewClient([]string{scheduler})
	if err != nil {
		return nil, err
	}

	for _, cache := range []*tikv.RegionCache{rawkv.ClientProbe{Client: raw}.GetRegionCache(), txn.GetRegionCache()} {
		if _, err := cache.LoadRegionsInKeyRange(tikv.NewBackoffer(ctx, regionsBackoffMs), nil, nil); err != nil {
			return nil, err
		}
	}
	return skerry{raw, txn}, nil
}

func (s skerry) open(ctx context.Context, keys []key, balance int64) error {
	txn, err := s.txn.Begin()
	if err != nil {
		return err
	}
	for _, key := range keys {
		if err := txn.Set(key, newValue(balance)); err != nil {
			return err
		}
	}
	return txn.Commit(ctx)
}

func (s skerry) read(ctx context.Context, keys []key) ([][]byte, error) {
	txn, err := s.txn.Begin()
	if err != nil {
		return nil, err
	}
	defer txn.Rollback()

	var wanted, values [][]byte
	for _, key := range keys {
		wanted = append(wanted, key)
	}
	entries, err := txn.BatchGet(ctx, wanted)
	for _, entry := range entries {
		values = append(values, entry.Value)
	}
	return values, err
}

func (s skerry) put(ctx context.Context, key key, value []byte) error {
	return s.raw.Put(ctx, key, value)
}

func (s skerry) transfer(ctx context.Context, step step, mode mode) error {
	txn, err := s.txn.Begin()
	if err != nil {
		return err
	}
	// After a commit, this does nothing.
	defer txn.Rollback()
	txn.SetPessimistic(mode.Pessimistic)
	txn.SetEnableAsyncCommit(mode.Async)
	txn.SetEnable1PC(mode.Async)

	values, err := readAccounts(ctx, txn, [][]byte{step.From, step.To}, mode)
	if err != nil {
		return classify(err)
	}
	if err := txn.Set(step.From, credited(values[string(step.From)], -step.Amount)); err != nil {
		return err
	}
	if err := txn.Set(step.To, credited(values[string(step.To)], step.Amount)); err != nil {
		return err
	}
	return classify(txn.Commit(ctx))
}

// readAccounts returns the values by key. A pessimistic transaction gets them with its locks.
func readAccounts(ctx context.Context, txn *transaction.KVTxn, keys [][]byte, mode mode) (map[string][]byte, error) {
	values := map[string][]byte{}
	if !mode.Pessimistic {
		entries, err := txn.BatchGet(ctx, keys)
		for key, entry := range entries {
			values[key] = entry.Value
		}
		return values, err
	}

	lock := func(keys ...[]byte) error {
		locks := kv.NewLockCtx(txn.StartTS(), lockWaitMs, time.Now())
		locks.InitReturnValues(len(keys))
		err := txn.LockKeys(ctx, locks, keys...)
		for key, returned := range locks.Values {
			values[key] = returned.Value
		}
		return err
	}
	if !mode.Contended {
		return values, lock(keys...)
	}

	// Locking in key order avoids deadlocks. A fair lock, which takes one key, does not fail after a wait.
	slices.SortFunc(keys, bytes.Compare)
	for _, key := range keys {
		txn.StartAggressiveLocking()
		err := lock(key)
		if txn.IsInAggressiveLockingMode() {
			txn.DoneAggressiveLocking(ctx)
		}
		if err != nil {
			return nil, err
		}
	}
	return values, nil
}

// classify replaces the errors after which a transaction should begin again with errConflict.
func classify(err error) error {
	var deadlock *tikverr.ErrDeadlock
	var retryable *tikverr.ErrRetryable
	if tikverr.IsErrWriteConflict(err) || errors.Is(err, tikverr.ErrLockWaitTimeout) ||
		errors.As(err, &deadlock) || errors.As(err, &retryable) {
		return errConflict
	}
	return err
}
