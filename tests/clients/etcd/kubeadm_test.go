package etcd

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"skerry/tests/etcd/cluster"
)

// Two control planes use the certificates that kubeadm creates for etcd. Their authorities and clients have the same
// names, and each must still reach its own tenant.
func TestKubeadm(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Size: 3, TLS: true})
	for _, name := range []string{"first", "second"} {
		pki := t.TempDir()
		for _, phase := range []string{"etcd-ca", "apiserver-etcd-client"} {
			_, err := cluster.Run("kubeadm", "init", "phase", "certs", phase, "--cert-dir", pki,
				"--kubernetes-version=1.34.3")
			require.NoError(t, err)
		}
		tenant := c.Create(t, name, "--trusted-ca-file", filepath.Join(pki, "etcd", "ca.crt"))

		withKubeadm := *tenant
		withKubeadm.TLS.CertFile = filepath.Join(pki, "apiserver-etcd-client.crt")
		withKubeadm.TLS.KeyFile = filepath.Join(pki, "apiserver-etcd-client.key")
		server := startAPIServer(t, &withKubeadm)
		_, err := server.call(t.Context(), "POST", configMaps, `{"metadata": {"name": "marker"}}`)
		require.NoError(t, err)

		stored, err := tenant.Client(tenant.Endpoints...).Get(t.Context(), "/registry/configmaps/default/marker")
		require.NoError(t, err)
		require.Len(t, stored.Kvs, 1)
	}
}
