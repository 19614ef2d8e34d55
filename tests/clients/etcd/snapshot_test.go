package etcd

import (
	"context"
	"crypto/rand"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/v3/snapshot"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"skerry/tests/etcd/cluster"
)

// A tenant of twice the stores' memory budget is saved and imported while it is written to.
func TestSnapshot(t *testing.T) {
	const valueKiB, budgetMiB = 128, 1024
	sizeMiB := numberFromEnvironment(t, "SNAPSHOT_MIB", 2*budgetMiB)
	count := sizeMiB * 1024 / valueKiB
	budget := fmt.Sprintf(`storage.memory-usage-limit = "%dMiB"`, budgetMiB)
	c := cluster.Start(t, cluster.Options{Size: 3, TLS: true, Config: []string{budget}})
	tenant := c.Create(t, "original")
	client := tenant.Client(tenant.Endpoints...)

	start := time.Now()
	finished := func(step string) {
		fmt.Printf("%s %d MiB took %.0f s\n", step, sizeMiB, time.Since(start).Seconds())
		start = time.Now()
	}

	var fillers errgroup.Group
	fillers.SetLimit(16)
	for i := range count {
		fillers.Go(func() error {
			// The rest compresses, which keeps six replicas small on disk.
			value := make([]byte, valueKiB<<10)
			rand.Read(value[:len(value)/4])
			_, err := client.Put(t.Context(), nameOf(i), string(value))
			return err
		})
	}
	require.NoError(t, fillers.Wait())
	filled := int64(1 + count)
	finished("writing")

	writing, stop := context.WithCancel(t.Context())
	defer stop()
	var writer errgroup.Group
	writer.Go(func() error {
		for i := 0; writing.Err() == nil; i++ {
			if _, err := client.Put(t.Context(), nameOf(i%count), "overwritten"); err != nil {
				return err
			}
			time.Sleep(10 * time.Millisecond)
		}
		return nil
	})

	file := filepath.Join(t.TempDir(), "snapshot.db")
	succeeds(t)(snapshot.SaveWithVersion(t.Context(), zap.NewNop(), tenant.Config(tenant.Endpoints[0]), file))
	finished("saving")
	succeeds(t)(c.Ctl("etcd", "import", "copy", file))
	finished("importing")
	stop()
	require.NoError(t, writer.Wait())
	// This runs bbolt's own consistency check.
	succeeds(t)(cluster.Run("etcdutl", "snapshot", "status", file))

	imported := c.Tenant(t, "copy")
	latest, err := imported.Client(tenant.Endpoints[0]).Get(t.Context(), "any")
	require.NoError(t, err)
	hash := func(store *cluster.Tenant, revision int64) uint32 {
		response, err := store.Client(store.Endpoints[0]).HashKV(t.Context(), store.Endpoints[0], revision)
		require.NoError(t, err)
		return response.Hash
	}
	for _, revision := range []int64{filled / 2, filled, latest.Header.Revision} {
		require.Equal(t, hash(tenant, revision), hash(imported, revision))
	}

	for _, node := range c.Nodes {
		peak := peakResidentMiB(t, node.Pid())
		fmt.Printf("a snapshot of %d MiB: a node has used at most %d MiB\n", sizeMiB, peak)
		require.Less(t, peak, budgetMiB)
	}
}
