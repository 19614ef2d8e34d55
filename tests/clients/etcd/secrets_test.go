package etcd

import (
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"skerry/tests/etcd/cluster"
)

// An API server that starts loads its watch cache in pages of 10,000 objects, however large they are. So it asks for
// all these Secrets in one Range, which the stores must send within their memory budget.
func TestSecrets(t *testing.T) {
	const secrets, secretKiB, budgetMiB = "/api/v1/namespaces/default/secrets", 200, 1024
	const groups = 50
	count := numberFromEnvironment(t, "SECRETS_MIB", 500) * 1024 / secretKiB
	budget := fmt.Sprintf(`storage.memory-usage-limit = "%dMiB"`, budgetMiB)
	c := cluster.Start(t, cluster.Options{Size: 3, TLS: true, Config: []string{budget}})
	tenant := c.Create(t, "kubernetes")

	// The first API server ends with this subtest.
	require.True(t, t.Run("create", func(t *testing.T) {
		server := startAPIServer(t, tenant)
		data := make([]byte, secretKiB<<10)
		for i := range count {
			rand.Read(data)
			_, err := server.call(t.Context(), "POST", secrets, fmt.Sprintf(
				`{"metadata": {"name": %q, "labels": {"group": "%d"}}, "data": {"release": %q}}`,
				nameOf(i), i%groups, base64.StdEncoding.EncodeToString(data)))
			require.NoError(t, err)
		}
	}))

	// A list at version 0 is served only from the watch cache. Encoding all Secrets in one response can take the API
	// server longer than its own timeout, so each list asks for one group of them.
	server := startAPIServer(t, tenant)
	listed := 0
	for group := range groups {
		path := fmt.Sprint(secrets, "?resourceVersion=0&labelSelector=group%3D", group)
		cluster.Until(t, "the watch cache is loaded", func() error {
			list, err := server.call(t.Context(), "GET", path, "")
			if err == nil {
				listed += len(list.Items)
			}
			return err
		})
	}
	require.Equal(t, count, listed)

	for _, node := range c.Nodes {
		peak := peakResidentMiB(t, node.Pid())
		fmt.Printf("%d Secrets of %d KiB: a node has used at most %d MiB\n", count, secretKiB, peak)
		require.Less(t, peak, budgetMiB)
	}
}

func peakResidentMiB(t *testing.T, pid int) int {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	require.NoError(t, err)
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	var kib int
	_, err = fmt.Sscan(rest, &kib)
	require.NoError(t, err)
	return kib >> 10
}
