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
	ports := map[string]string{"first": cluster.SharedPort, "second": cluster.OwnPort}
	c := cluster.Start(t, cluster.Options{Size: 3, TLS: true, TenantPorts: ports})
	for name, port := range ports {
		pki := t.TempDir()
		for _, phase := range []string{"etcd-ca", "apiserver-etcd-client"} {
			_, err := cluster.Run("kubeadm", "init", "phase", "certs", phase, "--cert-dir", pki,
				"--kubernetes-version=1.34.3")
			require.NoError(t, err)
		}
		tenant := c.Create(t, name)
		succeeds(t)(c.Ctl("etcd", "set", name, "--trusted-ca-file", filepath.Join(pki, "etcd", "ca.crt")))

		withKubeadm := withCertificate(tenant, filepath.Join(pki, "apiserver-etcd-client"))
		untilReadable(t, withKubeadm.AtPort(port))
		server := startAPIServer(t, withKubeadm.AtPort(port))
		_, err := server.call(t.Context(), "POST", configMaps, `{"metadata": {"name": "marker"}}`)
		require.NoError(t, err)

		// A server name selects the tenant on the shared port, and so does the certificate that was issued for it.
		withKubeadm.TLS.ServerName = name + ".etcd.localhost"
		for _, access := range []*cluster.Tenant{withKubeadm, tenant} {
			untilReadable(t, access)
			stored, err := access.Client(access.Endpoints...).Get(t.Context(), "/registry/configmaps/default/marker")
			require.NoError(t, err)
			require.Len(t, stored.Kvs, 1)
		}
	}
}
