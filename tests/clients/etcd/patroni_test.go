package etcd

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"skerry/tests/etcd/cluster"
)

// The least that Patroni accepts.
const patroniTTL = 20 * time.Second

// Two PostgreSQL servers under Patroni, which speaks to the JSON gateway with TLS and a password. The primary outlasts
// the death of each node. When it dies itself, its lease ends and the replica takes over; it returns as a replica.
func TestPatroni(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Size: 3, TLS: true})
	tenant := c.Create(t, "orders")
	client := addPatroniUser(t, tenant)
	first := startPatroni(t, tenant)
	first.until("select pg_is_in_recovery()", "f")
	first.until("create table orders as select 1 as id", "SELECT 1")
	second := startPatroni(t, tenant)
	second.until("select count(*), pg_is_in_recovery() from orders", "1|t")

	leaderKey := func() string {
		response, err := client.Get(t.Context(), "/service/orders/leader")
		require.NoError(t, err)
		require.Len(t, response.Kvs, 1)
		return fmt.Sprintf("%s since %d", response.Kvs[0].Value, response.Kvs[0].CreateRevision)
	}
	before := leaderKey()
	for _, node := range c.Nodes {
		node.Kill()
		time.Sleep(patroniTTL / 2)
		node.Revive()
	}
	require.Equal(t, before, leaderKey())
	require.NotContains(t, strings.ToLower(first.Output()), "demot")

	first.crash()
	start := time.Now()
	second.until("insert into orders values (2)", "INSERT 0 1")
	fmt.Printf("the replica took writes after %.0f s, with a ttl of %v\n", time.Since(start).Seconds(), patroniTTL)
	require.Contains(t, leaderKey(), second.host)
	first.Start()
	first.until("select count(*), pg_is_in_recovery() from orders", "2|t")
}

// addPatroniUser enables authentication, and returns a client of a user who may use only Patroni's keys.
func addPatroniUser(t *testing.T, tenant *cluster.Tenant) *clientv3.Client {
	admin, ctx := tenant.Client(tenant.Endpoints...), t.Context()
	check := func(_ any, err error) { require.NoError(t, err) }
	for _, name := range []string{"root", "patroni"} {
		check(admin.UserAdd(ctx, name, "secret"))
		check(admin.RoleAdd(ctx, name))
		check(admin.UserGrantRole(ctx, name, name))
	}
	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	check(admin.RoleGrantPermission(ctx, "patroni", "/service/", "/service0", readWrite))
	check(admin.AuthEnable(ctx))
	_, err := admin.Get(ctx, "/service/orders/leader")
	require.ErrorContains(t, err, "permission denied")

	config := tenant.Config(tenant.Endpoints...)
	config.Username, config.Password = "patroni", "secret"
	client, err := clientv3.New(config)
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

type patroni struct {
	*cluster.Process
	t                      *testing.T
	host, directory, programs string
}

const patroniConfig = `
scope: orders
name: $host
restapi: {listen: "$host:10008", connect_address: "$host:10008"}
etcd3:
  hosts: $hosts
  protocol: https
  cacert: $cacert
  cert: $cert
  key: $key
  username: patroni
  password: secret
bootstrap:
  dcs: {ttl: $ttl, loop_wait: 2, retry_timeout: 9, postgresql: {use_pg_rewind: true}}
  initdb: [no-sync]
postgresql:
  listen: $host:10432
  connect_address: $host:10432
  data_dir: $directory/data
  pgpass: $directory/pgpass
  bin_dir: $programs
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  parameters: {unix_socket_directories: ""}
  basebackup: {checkpoint: fast}
  pg_hba: [host all all 127.0.0.0/8 trust, host replication all 127.0.0.0/8 trust]
watchdog: {mode: "off"}
`

func startPatroni(t *testing.T, tenant *cluster.Tenant) *patroni {
	programs, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres")
	require.NotEmpty(t, programs, "PostgreSQL is not installed")
	p := &patroni{t: t, host: cluster.NewHost(), directory: t.TempDir(), programs: filepath.Dir(programs[0])}
	values := map[string]string{
		"host": p.host, "directory": p.directory, "programs": p.programs, "ttl": fmt.Sprint(patroniTTL.Seconds()),
		"hosts":  strings.ReplaceAll(strings.Join(tenant.Endpoints, ","), "https://", ""),
		"cacert": tenant.TLS.TrustedCAFile, "cert": tenant.TLS.CertFile, "key": tenant.TLS.KeyFile,
	}
	words := []string{"patroni", write(t, os.Expand(patroniConfig, func(name string) string { return values[name] }))}
	if os.Getuid() == 0 {
		// PostgreSQL refuses to run as root.
		words = append([]string{"unshare", "--map-user=nobody"}, words...)
	}
	p.Process = cluster.Spawn(t, words...)
	t.Cleanup(p.crash)
	return p
}

// crash ends Patroni and its PostgreSQL, and gives neither the time to tell the others.
func (p *patroni) crash() {
	p.Kill()
	file := filepath.Join(p.directory, "data/postmaster.pid")
	text, _ := os.ReadFile(file)
	pid, _ := strconv.Atoi(strings.Split(string(text), "\n")[0])
	if pid > 0 && syscall.Kill(pid, syscall.SIGQUIT) == nil {
		cluster.Until(p.t, "PostgreSQL has ended", func() error {
			if _, err := os.Stat(file); err == nil {
				return os.ErrExist
			}
			return nil
		})
	}
}

func (p *patroni) until(query, wanted string) {
	cluster.Until(p.t, query+" returns "+wanted, func() error {
		got, err := cluster.Run(p.programs+"/psql", "-h", p.host, "-p", "10432", "-U", "postgres", "-XAtc", query)
		if err == nil && strings.TrimSpace(got) != wanted {
			return fmt.Errorf("it returns %s", got)
		}
		return err
	})
}
