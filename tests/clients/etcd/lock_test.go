package etcd

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"skerry/tests/etcd/cluster"
)

// Each holder of `etcdctl lock` writes when it begins and when it ends, while leaders are killed. By their revisions,
// no holder may write between the two writes of another.
func TestLock(t *testing.T) {
	const contenders, kills, turns = 5, 4, 40
	c := cluster.Start(t, cluster.Options{Size: 3})
	tenant := c.Create(t, "default")
	typeDocumentedLines(t, c.Nodes[0].EtcdAddress())
	t.Setenv("ETCDCTL_ENDPOINTS", strings.Join(tenant.Endpoints, ","))
	// Repeating a put does not change the revision at which its key was created.
	const hold = `for it in begin end; do until etcdctl put log/$ETCD_LOCK_KEY/$it $ETCD_LOCK_KEY; do :; done; done`
	var group sync.WaitGroup
	t.Cleanup(group.Wait)
	for range contenders {
		group.Go(func() {
			for t.Context().Err() == nil {
				// It fails if a kill takes one of its writes. The others then wait for the end of its lease.
				cluster.Run("timeout", "120", "etcdctl", "lock", "--ttl", "20", "mutex", "--", "sh", "-c", hold)
			}
		})
	}
	client := tenant.Client(tenant.Endpoints...)
	log := new(clientv3.GetResponse)
	proceed := func() {
		wanted := len(log.Kvs) + 2*turns
		cluster.Until(t, "the lock changes hands", func() error {
			response, err := client.Get(t.Context(), "log/",
				clientv3.WithPrefix(), clientv3.WithSort(clientv3.SortByCreateRevision, clientv3.SortAscend))
			if err == nil && len(response.Kvs) < wanted {
				return fmt.Errorf("%d of %d writes", len(response.Kvs), wanted)
			}
			log = response
			return err
		})
	}
	proceed()
	for range kills {
		leader := c.Nodes[tenant.Leader()]
		leader.Kill()
		proceed()
		leader.Revive()
	}
	for i := 0; i+1 < len(log.Kvs); i += 2 {
		begin, end := log.Kvs[i], log.Kvs[i+1]
		require.Equal(t, begin.Value, end.Value, "two holders: %v and %v", begin, end)
	}
	fmt.Printf("%d holders in turn, through %d kills\n", len(log.Kvs)/2, kills)
}

func typeDocumentedLines(t *testing.T, address string) {
	page, err := os.ReadFile("../../../docs/use/etcd.md")
	require.NoError(t, err)
	lines := regexp.MustCompile(`(?m)^    etcdctl .*`).FindAllString(string(page), -1)
	require.NotEmpty(t, lines)
	for _, line := range lines {
		_, err := cluster.Run("sh", "-c", strings.ReplaceAll(line, "127.0.0.1:20200", address))
		require.NoError(t, err)
	}
}
