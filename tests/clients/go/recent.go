// Scenarios of what came to the protocol lately, and of answers that applications rely on.
package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/oracle"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

func lockBeforeStart(ctx context.Context, it *cluster) error {
	txn, err := it.locked(ctx, kv.LockNoWait, key("early/primary"))
	if err != nil {
		return err
	}
	early := kv.NewLockCtx(txn.StartTS()-1, kv.LockNoWait, time.Now())
	return errors.Join(txn.LockKeys(ctx, early, key("early/other")), txn.Rollback())
}

func lostLock(ctx context.Context, it *cluster) error {
	txn, err := it.locked(ctx, kv.LockNoWait, key("lost"))
	if err != nil {
		return err
	}
	keys := transaction.NewPlainMutations(1)
	keys.AppendMutation(transaction.PlainMutation{Key: key("lost")})
	taken := transaction.TxnProbe{KVTxn: txn}.GetCommitter().PessimisticRollbackMutations(ctx, &keys)
	faster := it.write(ctx, key("lost"), "faster", plain)
	refused := fmt.Sprint(errors.Join(txn.Set(key("lost"), []byte("slower")), txn.Commit(ctx)))
	return errors.Join(taken, faster, expect(refused, strings.Contains(refused, "PessimisticLockNotFound"), true))
}

func flush(txn *transaction.KVTxn) error {
	_, err := txn.GetMemBuffer().Flush(true)
	return errors.Join(err, txn.GetMemBuffer().FlushWait())
}

func pipelined(ctx context.Context, it *cluster) error {
	txn, err := it.txn.Begin(tikv.WithPipelinedMemDB())
	if err != nil {
		return err
	}
	a, b := key("pipe/a"), key("pipe/b")
	first := errors.Join(txn.Set(a, []byte("draft")), txn.Set(b, []byte("draft")), flush(txn))
	second := errors.Join(txn.Set(a, []byte("final")), txn.Delete(b), flush(txn))
	own, get := txn.Get(ctx, a)
	_, deleted := txn.Get(ctx, b)
	before, readBefore := it.read(ctx, a)
	commit := txn.Commit(ctx)
	after, readAfter := it.read(ctx, a)
	gone, readGone := it.read(ctx, b)
	return errors.Join(first, second, get, readBefore, commit, readAfter, readGone,
		expect("its own value", string(own.Value), "final"), expect("its own delete", tikverr.IsErrNotFound(deleted), true),
		expect("what others see", []string{before, after, gone}, []string{"nothing", "final", "nothing"}))
}

func shared(ctx context.Context, it *cluster) error {
	var holders []*transaction.KVTxn
	for _, child := range []string{"child/a", "child/b"} {
		txn, err := it.locked(ctx, kv.LockNoWait, key(child))
		if err != nil {
			return err
		}
		how := kv.NewLockCtx(txn.StartTS(), kv.LockNoWait, time.Now())
		how.InShareMode = true
		if err := txn.LockKeys(ctx, how, key("parent")); err != nil {
			return err
		}
		holders = append(holders, txn)
	}
	commit := holders[0].Commit(ctx)
	_, refused := it.locked(ctx, kv.LockNoWait, key("parent"))
	return errors.Join(commit, holders[1].Rollback(), it.write(ctx, key("parent"), "free", plain),
		expect("while one holder is left", errors.Is(refused, tikverr.ErrLockAcquireFailAndNoWaitSet), true))
}

// committed writes a pair, and returns when it was committed.
func (it *cluster) committed(ctx context.Context, key []byte, value string) (uint64, error) {
	var writer *transaction.KVTxn
	if err := it.write(ctx, key, value, func(txn *transaction.KVTxn) { writer = txn }); err != nil {
		return 0, err
	}
	return transaction.TxnProbe{KVTxn: writer}.GetCommitTS(), nil
}

func commitTimestamps(ctx context.Context, it *cluster) error {
	dated := key("dated")
	at, write := it.committed(ctx, dated, "1")
	one, get := it.txn.GetSnapshot(at).Get(ctx, dated, kv.WithReturnCommitTS())
	many, batch := it.txn.GetSnapshot(at).BatchGet(ctx, [][]byte{dated}, kv.WithReturnCommitTS())
	return errors.Join(write, get, batch, expect("of a get", one.CommitTS, at),
		expect("of a batch", many[string(dated)].CommitTS, at))
}

// The client learns by itself how far all stores are resolved.
func staleRead(ctx context.Context, it *cluster) error {
	at, write := it.committed(ctx, key("stale"), "old")
	for it.txn.GetMinSafeTS(oracle.GlobalTxnScope) < at {
		if ctx.Err() != nil {
			return errors.New("the resolved timestamp does not advance")
		}
		time.Sleep(50 * time.Millisecond)
	}
	snapshot := it.txn.GetSnapshot(it.txn.GetMinSafeTS(oracle.GlobalTxnScope))
	snapshot.SetIsStalenessReadOnly(true)
	newer := it.write(ctx, key("stale"), "new", plain)
	found, get := snapshot.Get(ctx, key("stale"))
	return errors.Join(write, newer, get, expect("value", string(found.Value), "old"))
}

func safePoint(ctx context.Context, it *cluster) error {
	at, first := it.committed(ctx, key("collected"), "kept")
	second := it.write(ctx, key("collected"), "newer", plain)
	reached, collect := it.txn.GC(ctx, at)
	found, get := it.txn.GetSnapshot(at).Get(ctx, key("collected"))
	return errors.Join(first, second, collect, get, expect("safe point", reached, at),
		expect("at the safe point", string(found.Value), "kept"))
}
