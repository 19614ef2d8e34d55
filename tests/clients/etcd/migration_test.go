package etcd

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"

	"skerry/tests/etcd/cluster"
)

// A control plane with kubeadm's certificates moves from etcd to Skerry and back, by the commands of the guide.
func TestMigration(t *testing.T) {
	guide, err := os.ReadFile("../../../docs/operate/etcd_migration.md")
	require.NoError(t, err)
	t.Chdir(t.TempDir())
	host := cluster.NewHost()
	createKubeadmCertificates(t, host)
	// A port stands in for the guide's host names, which would need DNS.
	ports := map[string]string{"prod": cluster.OwnPort}
	c := cluster.Start(t, cluster.Options{Size: 3, TLS: true, TenantPorts: ports})

	local := strings.NewReplacer(
		"etcd1:2379", host+":10379", "etcd1:2380", host+":10380", "prod.etcd.db1:20200", c.Hosts[0]+cluster.OwnPort,
		"certs/ca.crt", filepath.Join(c.Certs, "ca.crt"),
		"skerry ctl", fmt.Sprintf(`"$SKERRY_PROGRAM" ctl --certs %q --scheduler-addr %s`, c.Certs, c.Schedulers))
	follow := func(heading string) { shell(t, local.Replace(commandsUnder(t, string(guide), heading))) }

	onSkerry := withCertificate(c.Tenant(t, "prod").AtPort(cluster.OwnPort), "pki/apiserver-etcd-client")
	onEtcd := withCertificate(onSkerry, "pki/apiserver-etcd-client")
	onEtcd.Endpoints, onEtcd.TLS.TrustedCAFile = []string{"https://" + host + ":10379"}, "pki/etcd/ca.crt"

	watcher := new(informer)
	serve := func(name string, store *cluster.Tenant) {
		untilReadable(t, store)
		// The API server ends with the subtest. A watch cache would refuse versions from before its start.
		require.True(t, t.Run(name, func(t *testing.T) {
			server := startAPIServer(t, store, "--watch-cache=false", "--etcd-compaction-interval=0")
			watcher.change(t, server)
			watcher.catchUp(t, server)
			// These events can reach the informer only through the snapshot file.
			watcher.change(t, server)
		}))
	}

	etcd := startKubeadmEtcd(t, host, "original")
	serve("on etcd", onEtcd)
	client := onEtcd.Client(onEtcd.Endpoints...)
	lease, err := client.Grant(t.Context(), 3600)
	require.NoError(t, err)
	succeeds(t)(client.Put(t.Context(), "leased", "", clientv3.WithLease(lease.ID)))
	succeeds(t)(client.UserAdd(t.Context(), "root", "secret"))
	enableAuth(t, client, "kube-apiserver-etcd-client")

	checkPasswordAndLease := func(store *cluster.Tenant) {
		client := store.Client(store.Endpoints...)
		succeeds(t)(client.Authenticate(t.Context(), "root", "secret"))
		left, err := client.TimeToLive(t.Context(), lease.ID, clientv3.WithAttachedKeys())
		require.NoError(t, err)
		require.Equal(t, [][]byte{[]byte("leased")}, left.Keys)
	}

	follow("Moving in")
	etcd.Kill()
	serve("on Skerry", onSkerry)
	checkPasswordAndLease(onSkerry)

	follow("Moving out")
	startKubeadmEtcd(t, host, "restored")
	serve("on etcd again", onEtcd)
	checkPasswordAndLease(onEtcd)

	follow("Snapshots as backups")
}

// Two API servers share a tenant as Kamaji sets them up: each has a certificate, a user without a password, and a role
// for its own prefix.
func TestSharing(t *testing.T) {
	t.Chdir(t.TempDir())
	createKubeadmCertificates(t, cluster.NewHost())
	ports := map[string]string{"shared": cluster.SharedPort}
	c := cluster.Start(t, cluster.Options{Size: 3, TLS: true, TenantPorts: ports})
	tenant := c.Create(t, "shared")
	ctx, must := t.Context(), succeeds(t)
	must(c.Ctl("etcd", "set", "shared", "--trusted-ca-file", "pki/etcd/ca.crt"))

	as := func(user string) *cluster.Tenant {
		shell(t, fmt.Sprintf(`openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=%[1]s -keyout %[1]s.key \
			-out %[1]s.crt -CA pki/etcd/ca.crt -CAkey pki/etcd/ca.key \
			-addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth`, user))
		return withCertificate(tenant, user)
	}
	owner := as("root")
	untilReadable(t, owner)
	root := owner.Client(tenant.Endpoints...)
	must(root.UserAddWithOptions(ctx, "root", "", noPassword))
	enableAuth(t, root)

	servers, clients := map[string]apiserver{}, map[string]*clientv3.Client{}
	for _, name := range []string{"red", "blue"} {
		prefix, access := "/"+name+"/", clientv3.PermissionType(clientv3.PermReadWrite)
		must(root.UserAddWithOptions(ctx, name, "", noPassword))
		must(root.RoleAdd(ctx, name))
		must(root.RoleGrantPermission(ctx, name, prefix, clientv3.GetPrefixRangeEnd(prefix), access))
		must(root.UserGrantRole(ctx, name, name))

		store := as(name)
		clients[name] = store.Client(tenant.Endpoints...)
		servers[name] = startAPIServer(t, store, "--etcd-prefix=/"+name, "--etcd-compaction-interval=0")
	}

	for name, other := range map[string]string{"red": "blue", "blue": "red"} {
		// Both use the same object names, so an event of the other would fail the informer.
		watcher := new(informer)
		watcher.change(t, servers[name])
		watcher.catchUp(t, servers[name])

		key := "/" + name + "/configmaps/default/" + nameOf(1)
		own, err := clients[name].Get(ctx, key)
		require.NoError(t, err)
		require.Len(t, own.Kvs, 1)

		_, err = clients[other].Get(ctx, key)
		require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
		_, err = clients[other].Delete(ctx, "/", clientv3.WithPrefix())
		require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
		watched := <-clients[other].Watch(ctx, key, clientv3.WithRev(1))
		require.ErrorContains(t, watched.Err(), "permission denied")
		_, err = clients[other].SnapshotWithVersion(ctx)
		require.ErrorContains(t, err, "permission denied")
	}
}

var noPassword = &clientv3.UserAddOptions{NoPassword: true}

// enableAuth gives the role root to the existing user root, and to new users with the names of these certificates.
func enableAuth(t *testing.T, client *clientv3.Client, commonNames ...string) {
	ctx, must := t.Context(), succeeds(t)
	must(client.RoleAdd(ctx, "root"))
	must(client.UserGrantRole(ctx, "root", "root"))
	for _, name := range commonNames {
		must(client.UserAddWithOptions(ctx, name, "", noPassword))
		must(client.UserGrantRole(ctx, name, "root"))
	}
	must(client.AuthEnable(ctx))
}

// An informer lists once, and then resumes its watch from the last version that it saw. Unlike that of client-go, it
// never lists again, which would hide a lost event.
type informer struct {
	version int64
	created int
	// The events that it has yet to receive, in order.
	expected []string
}

// change creates objects, and deletes every second one.
func (i *informer) change(t *testing.T, server apiserver) {
	if i.version == 0 {
		list, err := server.call(t.Context(), "GET", configMaps, "")
		require.NoError(t, err)
		i.version = list.Metadata.ResourceVersion
	}
	for range 100 {
		name := nameOf(i.created)
		body := fmt.Sprintf(`{"metadata": {"name": %q, "labels": {"test": ""}}}`, name)
		succeeds(t)(server.call(t.Context(), "POST", configMaps, body))
		i.expected = append(i.expected, "ADDED "+name)
		if i.created%2 == 0 {
			succeeds(t)(server.call(t.Context(), "DELETE", configMaps+"/"+name, ""))
			i.expected = append(i.expected, "DELETED "+name)
		}
		i.created++
	}
}

func (i *informer) catchUp(t *testing.T, server apiserver) {
	ctx, cancel := context.WithTimeout(t.Context(), cluster.Patience)
	defer cancel()
	path := fmt.Sprint(configMaps, "?watch=1&labelSelector=test&resourceVersion=", i.version)
	stream, err := server.open(ctx, "GET", path, "")
	require.NoError(t, err)
	defer stream.Close()

	events := json.NewDecoder(stream)
	for _, expected := range i.expected {
		var event struct {
			Type   string
			Object object
		}
		require.NoError(t, events.Decode(&event))
		require.Equal(t, expected, event.Type+" "+event.Object.Metadata.Name, event.Object.Message)
		require.Greater(t, event.Object.Metadata.ResourceVersion, i.version)
		i.version = event.Object.Metadata.ResourceVersion
	}
	i.expected = nil
}

// commandsUnder returns the indented lines and the shell blocks of one section of a document.
func commandsUnder(t *testing.T, document, heading string) (script string) {
	_, section, _ := strings.Cut(document, "\n## "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	inBlock := false
	for line := range strings.Lines(section) {
		if strings.HasPrefix(line, "```") {
			inBlock = line == "```sh\n"
		} else if inBlock || strings.HasPrefix(line, "    ") {
			script += line
		}
	}
	require.NotEmpty(t, script, "the guide has no commands under %q", heading)
	return script
}

// createKubeadmCertificates fills the directory pki for an etcd on this host.
func createKubeadmCertificates(t *testing.T, host string) {
	directory, err := filepath.Abs("pki")
	require.NoError(t, err)
	config := write(t, fmt.Sprintf(`apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 192.0.2.1}
nodeRegistration: {name: etcd1}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.3
certificatesDir: %q
etcd: {local: {serverCertSANs: [%q]}}`, directory, host))
	for _, certificate := range []string{"etcd-ca", "etcd-server", "apiserver-etcd-client"} {
		succeeds(t)(cluster.Run("kubeadm", "init", "phase", "certs", certificate, "--config", config))
	}
}

func startKubeadmEtcd(t *testing.T, host, directory string) *cluster.Process {
	clients, peers := "https://"+host+":10379", "https://"+host+":10380"
	return cluster.Spawn(t, "etcd", "--name=etcd1", "--data-dir", directory,
		"--listen-client-urls", clients, "--advertise-client-urls", clients, "--listen-peer-urls", peers,
		"--initial-advertise-peer-urls", peers, "--initial-cluster=etcd1="+peers, "--peer-auto-tls",
		"--cert-file=pki/etcd/server.crt", "--key-file=pki/etcd/server.key",
		"--client-cert-auth", "--trusted-ca-file=pki/etcd/ca.crt")
}

// withCertificate returns a copy of a tenant whose clients use the files stem.crt and stem.key.
func withCertificate(tenant *cluster.Tenant, stem string) *cluster.Tenant {
	other := *tenant
	other.TLS = transport.TLSInfo{
		TrustedCAFile: tenant.TLS.TrustedCAFile, CertFile: stem + ".crt", KeyFile: stem + ".key",
	}
	return &other
}

func untilReadable(t *testing.T, store *cluster.Tenant) {
	for node := range store.Endpoints {
		cluster.Until(t, "the certificate is accepted", func() error {
			_, err := store.Status(node)
			return err
		})
	}
}

func shell(t *testing.T, script string) { succeeds(t)(cluster.Run("sh", "-euc", script)) }

// succeeds returns a function that takes the results of a call, and ends the test if the call has failed.
func succeeds(t *testing.T) func(any, error) {
	return func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}
}
