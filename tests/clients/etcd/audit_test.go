package etcd

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"

	"skerry/tests/etcd/cluster"
)

// An audit finds out which requests took effect, in which order. etcd's validator takes that from etcd's log files,
// and without it skips the checks of watches and of reads of the past.
//
// It reads all keys at each revision, and allows compaction only behind itself. It uses no watch, so that watches are
// not compared with themselves.
type audit struct {
	mutex sync.Mutex
	// The keys at revision 1, 2, and so on.
	states []state
}

type state map[string]*mvccpb.KeyValue

func (a *audit) read() []state {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	return a.states
}

func (a *audit) revision() int64 { return int64(len(a.read())) }

func (a *audit) until(t *testing.T, revision int64) {
	cluster.Until(t, fmt.Sprint("revision ", revision, " was read"), func() error {
		if reached := a.revision(); reached < revision {
			return fmt.Errorf("the last is %d", reached)
		}
		return nil
	})
}

func (a *audit) follow(ctx context.Context, tenant *cluster.Tenant) {
	var nodes []*clientv3.Client
	for _, endpoint := range tenant.Endpoints {
		nodes = append(nodes, tenant.Client(endpoint))
	}
	for node := 0; ctx.Err() == nil; {
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		response, err := nodes[node].Get(attempt, "",
			clientv3.WithPrefix(), clientv3.WithRev(a.revision()+1), clientv3.WithSerializable())
		cancel()
		if err != nil {
			node = (node + 1) % len(nodes)
			time.Sleep(20 * time.Millisecond)
			continue
		}
		keys := state{}
		for _, kv := range response.Kvs {
			keys[string(kv.Key)] = kv
		}
		a.mutex.Lock()
		a.states = append(a.states, keys)
		a.mutex.Unlock()
	}
}

func (a *audit) compact(ctx context.Context, c *client.RecordingClient, finish <-chan struct{}) {
	for {
		select {
		case <-finish:
			return
		case <-time.After(traffic.CompactionDefault.Period):
		}
		revision := max(1, a.revision()-rand.Int64N(60))
		// The validator takes a compaction for lost if it was tried once, has failed, and is not among the persisted.
		if _, err := c.Compact(ctx, revision); err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
			c.Compact(ctx, revision)
		}
	}
}

// conclude ends a history with a write that succeeds, and returns its revision.
func (a *audit) conclude(ctx context.Context, t *testing.T, c *client.RecordingClient) (last int64) {
	// The audit reports the end of a lease as deletes. The validator would take such a delete for a client's, if
	// clients had deleted that key exactly once.
	leased := map[string]bool{}
	mark := func() {
		cluster.Until(t, "a write succeeds", func() error {
			response, err := c.Put(ctx, "end", fmt.Sprint(rand.Int32()))
			if err == nil {
				last = response.Header.Revision
			}
			return err
		})
		a.until(t, last)
	}
	mark()
	for _, keys := range a.read() {
		for key, kv := range keys {
			if kv.Lease != 0 && !leased[key] {
				leased[key] = true
				c.Delete(ctx, key)
				c.Delete(ctx, key)
			}
		}
	}
	mark()
	return last
}

// persistedRequests returns a transaction for each revision, with the changes that the audit has seen there.
func (a *audit) persistedRequests(t *testing.T, reports []report.ClientReport) (persisted []model.EtcdRequest) {
	// Each put has a value of its own, which leads to its request.
	type origin struct {
		operations []model.EtcdOperation
		answer     model.MaybeEtcdResponse
	}
	origins := map[model.PutOptions]origin{}
	for _, it := range reports {
		for _, call := range it.KeyValue {
			if txn := call.Input.(model.EtcdRequest).Txn; txn != nil {
				for _, operation := range txn.AllOperations() {
					operation.Put.LeaseID = 0
					origins[operation.Put] = origin{txn.AllOperations(), call.Output.(model.MaybeEtcdResponse)}
				}
			}
		}
	}
	states := a.read()
	for i, after := range states[1:] {
		revision := int64(i + 2)
		var changes, order []model.EtcdOperation
		// A lease's keys are deleted in their order.
		for _, key := range slices.Sorted(maps.Keys(states[i])) {
			if after[key] == nil {
				deletion := model.DeleteOptions{Key: key}
				changes = append(changes, model.EtcdOperation{Type: model.DeleteOperation, Delete: deletion})
			}
		}
		for key, kv := range after {
			if kv.ModRevision == states[i][key].GetModRevision() {
				continue
			}
			put := model.PutOptions{Key: key, Value: model.ToValueOrHash(string(kv.Value))}
			from, isKnown := origins[put]
			require.True(t, isKnown, "no client has written %v", kv)
			require.Equal(t, revision, kv.ModRevision)
			require.True(t, from.answer.Error != "" || from.answer.Revision == revision, "%v for %v", from.answer, kv)
			changes, order = append(changes, model.EtcdOperation{Type: model.PutOperation, Put: put}), from.operations
		}
		require.NotEmpty(t, changes, "revision %d changes nothing", revision)
		slices.SortStableFunc(changes, func(a, b model.EtcdOperation) int {
			return slices.Index(order, a) - slices.Index(order, b)
		})
		txn := &model.TxnRequest{OperationsOnSuccess: changes}
		persisted = append(persisted, model.EtcdRequest{Type: model.Txn, Txn: txn})
	}
	return persisted
}
