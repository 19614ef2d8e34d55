// `run` adds this file to its copy of k8s.io/apiserver/pkg/storage/etcd3/testserver.

package testserver

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"testing"

	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	recorders "k8s.io/apiserver/pkg/storage/testing"

	"skerry/tests/etcd/cluster"
)

// RunEtcd creates a tenant in the cluster SKERRY_ACCESS, and returns a client of one node, which may be a follower.
func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	t.Log(cluster.Used)
	var access cluster.Access
	cluster.Check(t, json.Unmarshal([]byte(os.Getenv("SKERRY_ACCESS")), &access))
	var flags []string
	if config != nil && config.WatchProgressNotifyInterval != 0 {
		flags = []string{"--watch-progress-notify-interval", config.WatchProgressNotifyInterval.String()}
	}
	tenant := access.Create(t, fmt.Sprintf("test-%x", rand.Uint64()), flags...)
	client, err := kubernetes.New(tenant.Config(tenant.Endpoints[rand.N(len(tenant.Endpoints))]))
	cluster.Check(t, err)
	t.Cleanup(func() { client.Close() })
	// Some tests count their requests through these.
	lists := recorders.NewKubernetesRecorder(client.Kubernetes)
	client.Kubernetes, client.KV = lists, recorders.NewKVRecorder(client.KV, lists)
	return client
}
