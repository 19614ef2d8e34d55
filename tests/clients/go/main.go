// Scenarios of the Go client of today against a cluster, unmodified. Each prints its name and "ok", or what was wrong.
// The first argument is the scheduler's address. `tests/tests/processes/clients/mod.rs` runs them.
// With a second argument it runs `forever` instead. With addresses in UNREACHABLE, it runs two scenarios without them.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/tikv/client-go/v2/config"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

// How long a whole run may take.
const patience = 2 * time.Minute

type scenario struct {
	name string
	tell func(context.Context, *cluster) error
}

type cluster struct {
	raw *rawkv.Client
	txn *txnkv.Client
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	addresses := []string{os.Args[1]}
	began := time.Now()
	// Without these variables the paths are empty, which means no TLS.
	security := config.NewSecurity(os.Getenv("CA_PATH"), os.Getenv("CERT_PATH"), os.Getenv("KEY_PATH"), nil)
	config.UpdateGlobal(func(all *config.Config) { all.Security = security })
	cutOff := strings.Fields(os.Getenv("UNREACHABLE"))
	if len(cutOff) > 0 {
		forwardAround(cutOff)
	}
	raw, err := rawkv.NewClient(ctx, addresses, security)
	must(err)
	txn, err := txnkv.NewClient(addresses)
	must(err)
	fmt.Printf("both clients were open after %d ms\n", time.Since(began).Milliseconds())
	if len(os.Args) > 2 {
		forever(txn)
	}
	if len(cutOff) > 0 {
		must(errors.Join(rawPairs(ctx, &cluster{raw, txn}), shortcuts(ctx, &cluster{raw, txn})))
		return
	}
	wrong := 0
	for _, it := range []scenario{
		{"raw pairs", rawPairs},
		{"an optimistic transaction", optimistic},
		{"a conflict", conflict},
		{"asynchronous and one-phase commits", shortcuts},
		{"a pessimistic transaction", pessimistic},
		{"a lock that is waited for", waiting},
		{"a deadlock", deadlock},
		{"locks of a client that is gone", abandoned},
		{"a lock at a timestamp before the start", lockBeforeStart},
		{"a pessimistic lock that is gone", lostLock},
		{"a pipelined transaction", pipelined},
		{"shared locks", shared},
		{"commit timestamps", commitTimestamps},
		{"a stale read", staleRead},
		{"a safe point", safePoint},
	} {
		if err := it.tell(ctx, &cluster{raw, txn}); err != nil {
			fmt.Printf("%s: WRONG: %v\n", it.name, err)
			wrong++
			continue
		}
		fmt.Printf("%s: ok\n", it.name)
	}
	if wrong > 0 {
		os.Exit(1)
	}
}

func must(err error) {
	if err != nil {
		fmt.Println("no client:", err)
		os.Exit(1)
	}
}

// expect compares as text: whatever is compared here has a clear one.
func expect(what string, found, wanted any) error {
	if fmt.Sprint(found) != fmt.Sprint(wanted) {
		return fmt.Errorf("%s: %v instead of %v", what, found, wanted)
	}
	return nil
}

func key(name string) []byte { return []byte("go/" + name) }

func rawPairs(ctx context.Context, it *cluster) error {
	put := it.raw.Put(ctx, key("raw/a"), []byte("1"))
	batch := it.raw.BatchPut(ctx, [][]byte{key("raw/b"), key("raw/c")}, [][]byte{[]byte("2"), []byte("3")})
	value, get := it.raw.Get(ctx, key("raw/a"))
	keys, _, scan := it.raw.Scan(ctx, key("raw/"), key("raw0"), 10)
	it.raw.SetAtomicForCAS(true)
	_, swapped, swap := it.raw.CompareAndSwap(ctx, key("raw/a"), []byte("1"), []byte("4"))
	it.raw.SetAtomicForCAS(false)
	remove := it.raw.DeleteRange(ctx, key("raw/"), key("raw0"))
	gone, after := it.raw.Get(ctx, key("raw/a"))
	return errors.Join(put, batch, get, scan, swap, remove, after,
		expect("value", string(value), "1"), expect("keys", len(keys), 3), expect("swapped", swapped, true),
		expect("after the range was deleted", gone == nil, true))
}

// write commits one pair in a transaction of its own.
func (it *cluster) write(ctx context.Context, key []byte, value string, prepare func(*transaction.KVTxn)) error {
	txn, err := it.txn.Begin()
	if err != nil {
		return err
	}
	prepare(txn)
	return errors.Join(txn.Set(key, []byte(value)), txn.Commit(ctx))
}

// read returns what a new transaction sees.
func (it *cluster) read(ctx context.Context, key []byte) (string, error) {
	txn, err := it.txn.Begin()
	if err != nil {
		return "", err
	}
	found, err := txn.Get(ctx, key)
	if tikverr.IsErrNotFound(err) {
		return "nothing", nil
	}
	return string(found.Value), err
}

func plain(*transaction.KVTxn) {}

func optimistic(ctx context.Context, it *cluster) error {
	txn, err := it.txn.Begin()
	if err != nil {
		return err
	}
	var wrong error
	for _, name := range []string{"a", "b", "c"} {
		wrong = errors.Join(wrong, txn.Set(key("txn/"+name), []byte(name)))
	}
	before, err := it.read(ctx, key("txn/a"))
	wrong = errors.Join(wrong, err, expect("before the commit", before, "nothing"), txn.Commit(ctx))
	after, err := it.txn.Begin()
	if err != nil {
		return errors.Join(wrong, err)
	}
	found, err := after.Iter(key("txn/"), key("txn0"))
	if err != nil {
		return errors.Join(wrong, err)
	}
	count := 0
	for ; found.Valid(); count++ {
		wrong = errors.Join(wrong, found.Next())
	}
	return errors.Join(wrong, expect("pairs of a scan", count, 3))
}

func conflict(ctx context.Context, it *cluster) error {
	txn, err := it.txn.Begin()
	if err != nil {
		return err
	}
	faster := it.write(ctx, key("conflict"), "faster", plain)
	set := txn.Set(key("conflict"), []byte("slower"))
	refused := txn.Commit(ctx)
	found, err := it.read(ctx, key("conflict"))
	return errors.Join(faster, set, err, expect("value", found, "faster"),
		expect("a write conflict", tikverr.IsErrWriteConflict(refused), true))
}

func shortcuts(ctx context.Context, it *cluster) error {
	async := it.write(ctx, key("async"), "1", func(txn *transaction.KVTxn) { txn.SetEnableAsyncCommit(true) })
	once := it.write(ctx, key("once"), "2", func(txn *transaction.KVTxn) { txn.SetEnable1PC(true) })
	first, readFirst := it.read(ctx, key("async"))
	second, readSecond := it.read(ctx, key("once"))
	return errors.Join(async, once, readFirst, readSecond, expect("values", first+second, "12"))
}

// locked begins a pessimistic transaction that has locked a key, or returns why it could not.
func (it *cluster) locked(ctx context.Context, wait int64, key []byte) (*transaction.KVTxn, error) {
	txn, err := it.txn.Begin()
	if err != nil {
		return nil, err
	}
	txn.SetPessimistic(true)
	return txn, lock(ctx, txn, wait, key)
}

func lock(ctx context.Context, txn *transaction.KVTxn, wait int64, key []byte) error {
	return txn.LockKeys(ctx, kv.NewLockCtx(txn.StartTS(), wait, time.Now()), key)
}

func pessimistic(ctx context.Context, it *cluster) error {
	txn, err := it.locked(ctx, kv.LockAlwaysWait, key("pessimistic"))
	if err != nil {
		return err
	}
	_, refused := it.locked(ctx, kv.LockNoWait, key("pessimistic"))
	return errors.Join(txn.Set(key("pessimistic"), []byte("1")), txn.Commit(ctx),
		expect("without waiting", errors.Is(refused, tikverr.ErrLockAcquireFailAndNoWaitSet), true))
}

func waiting(ctx context.Context, it *cluster) error {
	first, err := it.locked(ctx, kv.LockAlwaysWait, key("waiting"))
	if err != nil {
		return err
	}
	second := make(chan error)
	go func() {
		txn, err := it.locked(ctx, kv.LockAlwaysWait, key("waiting"))
		if err == nil {
			err = txn.Rollback()
		}
		second <- err
	}()
	select {
	case err := <-second:
		return fmt.Errorf("the second did not wait: %v", err)
	case <-time.After(200 * time.Millisecond):
	}
	released := first.Rollback()
	ended := <-second
	// Although nothing was committed: the caller is to look at the newest state.
	return errors.Join(released, expect("a write conflict", tikverr.IsErrWriteConflict(ended), true))
}

func deadlock(ctx context.Context, it *cluster) error {
	first, err := it.locked(ctx, kv.LockAlwaysWait, key("knot/a"))
	if err != nil {
		return err
	}
	second, err := it.locked(ctx, kv.LockAlwaysWait, key("knot/b"))
	if err != nil {
		return err
	}
	ends := make(chan error, 2)
	go func() { ends <- lock(ctx, first, kv.LockAlwaysWait, key("knot/b")) }()
	go func() { ends <- lock(ctx, second, kv.LockAlwaysWait, key("knot/a")) }()
	var found *tikverr.ErrDeadlock
	isDeadlock := errors.As(<-ends, &found)
	return errors.Join(expect("a deadlock", isDeadlock, true), first.Rollback(), second.Rollback())
}

func abandoned(ctx context.Context, it *cluster) error {
	txn, err := it.txn.Begin()
	if err != nil {
		return err
	}
	probe := transaction.TxnProbe{KVTxn: txn}
	set := errors.Join(txn.Set(key("gone/a"), []byte("1")), txn.Set(key("gone/b"), []byte("1")))
	committer, err := probe.NewCommitter(1)
	if err != nil {
		return err
	}
	committer.SetLockTTL(500)
	prewrite := committer.PrewriteAllMutations(ctx)
	found, read := it.read(ctx, key("gone/b"))
	// A reader passes locks that live. A writer waits until they have expired, and resolves them.
	write := it.write(ctx, key("gone/b"), "2", plain)
	return errors.Join(set, prewrite, read, write, expect("value", found, "nothing"))
}
