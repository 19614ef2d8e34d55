package cluster

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// Used is logged by a harness that gives a test a tenant: the suites also have tests that need no server.
const Used = "this test runs on Skerry"

// Access is what an operator knows of a cluster. It can be passed to another process as JSON.
type Access struct {
	Hosts      []string
	Schedulers string
	// The directory of certificates, if the cluster has TLS.
	Certs string
}

func (a Access) command(words []string) []string {
	if a.Certs != "" {
		words = slices.Concat(words[:1], []string{"--certs", a.Certs}, words[1:])
	}
	return append([]string{program()}, words...)
}

// Ctl runs `skerry ctl`.
func (a Access) Ctl(words ...string) (string, error) {
	return Run(a.command(append([]string{"ctl", "--scheduler-addr", a.Schedulers}, words...))...)
}

type Tenant struct {
	Name string
	// One for each node. Without TLS, only Config leads from these to another tenant than `default`.
	Endpoints []string
	TLS       transport.TLSInfo
	t         T
}

// Create runs `skerry ctl etcd create`.
func (a Access) Create(t T, name string, flags ...string) *Tenant {
	_, err := a.Ctl(append([]string{"etcd", "create", name}, flags...)...)
	Check(t, err)
	return a.Tenant(t, name)
}

// Tenant returns how to reach a tenant, which need not exist yet.
func (a Access) Tenant(t T, name string) *Tenant {
	tenant, scheme := &Tenant{Name: name, t: t}, "http://"
	if a.Certs != "" {
		file := filepath.Join(a.Certs, "etcd", name, "client")
		tenant.TLS.TrustedCAFile = filepath.Join(a.Certs, "ca.crt")
		tenant.TLS.CertFile, tenant.TLS.KeyFile, scheme = file+".crt", file+".key", "https://"
	}
	for _, host := range a.Hosts {
		tenant.Endpoints = append(tenant.Endpoints, scheme+host+etcdPort)
	}
	return tenant
}

// Create also waits for the tenant's replicas, so that any node may fail.
func (c *Cluster) Create(t T, name string, flags ...string) *Tenant {
	tenant := c.Access.Create(t, name, flags...)
	tenant.untilReplicated()
	return tenant
}

// AtPort returns the same tenant at another port of each node.
func (e *Tenant) AtPort(port string) *Tenant {
	other := *e
	other.Endpoints = nil
	for _, endpoint := range e.Endpoints {
		other.Endpoints = append(other.Endpoints, strings.TrimSuffix(endpoint, etcdPort)+port)
	}
	return &other
}

// Config returns the settings of a client of these endpoints.
func (e *Tenant) Config(endpoints ...string) clientv3.Config {
	config := clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}
	if e.TLS.Empty() {
		config.DialOptions = []grpc.DialOption{grpc.WithAuthority(e.Name + ".localhost")}
		return config
	}
	if e.TLS.ServerName != "" {
		// etcd's client would send the host of each endpoint instead.
		config.DialOptions = []grpc.DialOption{grpc.WithAuthority(e.TLS.ServerName)}
	}
	var err error
	config.TLS, err = e.TLS.ClientConfig()
	Check(e.t, err)
	return config
}

// Client returns a client of these endpoints, which is closed with the test.
func (e *Tenant) Client(endpoints ...string) *clientv3.Client {
	client, err := clientv3.New(e.Config(endpoints...))
	Check(e.t, err)
	e.t.Cleanup(func() { client.Close() })
	return client
}

// ask uses a new connection, since an old one backs off after a kill.
func (e *Tenant) ask(node int, request func(context.Context, *clientv3.Client) error) error {
	client, err := clientv3.New(e.Config(e.Endpoints[node]))
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	return request(ctx, client)
}

// Status fails at once if the node is down.
func (e *Tenant) Status(node int) (status *etcdserverpb.StatusResponse, err error) {
	err = e.ask(node, func(ctx context.Context, client *clientv3.Client) error {
		status, err = etcdserverpb.NewMaintenanceClient(client.ActiveConnection()).Status(ctx, nil)
		return err
	})
	return status, err
}

// untilReplicated waits until each node knows that all are its members, which takes a moment in a new cluster.
func (e *Tenant) untilReplicated() {
	hasAll := func(ctx context.Context, client *clientv3.Client) error {
		list, err := client.MemberList(ctx)
		if err == nil && len(list.Members) != len(e.Endpoints) {
			return fmt.Errorf("its members are %v", list.Members)
		}
		return err
	}
	for node := range e.Endpoints {
		Until(e.t, "the tenant has its replicas", func() error { return e.ask(node, hasAll) })
	}
}

// Leader returns the index of the node that leads the tenant.
func (e *Tenant) Leader() (leader int) {
	Until(e.t, "the tenant has a leader", func() error {
		for leader = range e.Endpoints {
			if status, err := e.Status(leader); err == nil && status.Leader == status.Header.MemberId {
				return nil
			}
		}
		return fmt.Errorf("no node leads %s", e.Name)
	})
	return leader
}

func (e *Tenant) MoveLeader(node int) {
	Until(e.t, "the leader has moved", func() error {
		// A follower that lags may not know yet that authentication was disabled.
		target, err := e.Status(node)
		if err != nil {
			return err
		}
		return e.ask(e.Leader(), func(ctx context.Context, client *clientv3.Client) error {
			_, err := client.MoveLeader(ctx, target.Header.MemberId)
			return err
		})
	})
}
