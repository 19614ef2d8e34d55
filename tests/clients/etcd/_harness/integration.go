// `run` adds this file to its copy of go.etcd.io/etcd/tests/v3/framework/integration.
//
// Each cluster of a test is a new Skerry cluster, and each member a store's process: stopping a member kills it, and a
// partition cuts its connections. The member's socket relays bytes to the store's etcd port.

package integration

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/config"
	"go.etcd.io/etcd/server/v3/etcdserver"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"go.etcd.io/etcd/server/v3/storage"
	"go.etcd.io/etcd/server/v3/storage/backend"
	"go.etcd.io/etcd/server/v3/storage/schema"

	"skerry/tests/etcd/cluster"
)

// The tests' time limits are made for etcd with a tick of 10 ms. That is too short for many clusters side by side.
const tickMs = 25

var settings = []string{
	fmt.Sprintf(`raftstore.tick-interval = "%dms"`, tickMs),
	// These keep their usual times.
	`raftstore.hang-timeout = "2s"`,
	`raftstore.hang-exit-timeout = "1m"`,
	// The tests expect a leader to stay where they have found it.
	"scheduler.leader-schedule-limit = 0",
	"scheduler.hot-region-schedule-limit = 0",
}

func requestLimit(bytes uint) string {
	return fmt.Sprintf(`server.etcd-request-size-max = "%dB"`, bytes)
}

// settingsFor translates the flags that a test gives etcd.
func (c *Cluster) settingsFor(t testutil.TB) []string {
	bytes := c.Members[0].MaxRequestBytes
	lines := append(slices.Clone(settings), requestLimit(bytes),
		fmt.Sprintf(`storage.entry-size-max = "%dB"`, max(8<<20, (bytes+2)/3*16)))
	// All other tests get Skerry's default, which is on.
	if strings.HasPrefix(t.Name(), "TestV3LeaseCheckpoint") {
		// etcd's interval begins with each lease, so the test waits only a tenth longer. Skerry's is of all leases.
		seconds := int(c.Cfg.LeaseCheckpointInterval.Seconds()) / 10
		lines = append(lines, fmt.Sprintf(`server.etcd-lease-checkpoint-interval = "%ds"`, seconds))
	}
	if c.Cfg.PeerTLS != nil && c.Cfg.ClientTLS == nil {
		lines = append(lines, `security.mode = "prefer"`)
	}
	return lines
}

// store takes the place of a member's server.
type store struct {
	// Nil: a test that needs more of etcd's server than the methods below compiles, and panics.
	*etcdserver.EtcdServer
	Cfg config.ServerConfig

	cluster *cluster.Cluster
	tenant  *cluster.Tenant
	index   int
	id      types.ID
	nodes   map[types.ID]*cluster.Node
	stopped chan struct{}
	// Runs whenever the store has started, if it is set.
	afterStart func()
}

func (c *Cluster) Launch(t testutil.TB) {
	t.Logf(cluster.Used)
	tls := c.Cfg.ClientTLS
	skerry := cluster.Start(t, cluster.Options{
		Size: len(c.Members), Config: c.settingsFor(t), SchedulerApart: true, Proxies: true,
		TLS: tls != nil || c.Cfg.PeerTLS != nil,
	})
	interval := cmp.Or(c.Cfg.WatchProgressNotifyInterval, v3rpc.GetProgressReportInterval())
	tenant := skerry.Create(t, "default",
		"--quota", fmt.Sprint(cmp.Or(c.Cfg.QuotaBackendBytes, storage.DefaultQuotaBytes), "B"),
		"--max-txn-ops", fmt.Sprint(c.Members[0].MaxTxnOps),
		"--watch-progress-notify-interval", fmt.Sprint(interval.Milliseconds(), "ms"))
	if tls != nil {
		// The test's clients take their certificate from here.
		tls.CertFile, tls.KeyFile, tls.TrustedCAFile = tenant.TLS.CertFile, tenant.TLS.KeyFile, tenant.TLS.TrustedCAFile
	}
	nodes := map[types.ID]*cluster.Node{}
	for i, m := range c.Members {
		status, err := tenant.Status(i)
		cluster.Check(t, err)
		id := types.ID(status.Header.MemberId)
		nodes[id] = skerry.Nodes[i]
		m.Server = &store{Cfg: m.ServerConfig, cluster: skerry, tenant: tenant, index: i, id: id, nodes: nodes}
		if strings.HasSuffix(t.Name(), "ErrorInflight") {
			cluster.Check(t, os.MkdirAll(m.SnapDir(), 0o700))
			m.Server.afterStart = func() { m.importDatabase(t) }
		}
		cluster.Check(t, m.Launch())
	}
}

func (m *Member) Launch() (err error) {
	s := m.Server
	if s == nil {
		return errors.New("the test adds a member")
	}
	if m.QuotaBackendBytes != s.Cfg.QuotaBackendBytes {
		if _, err := s.cluster.Ctl("etcd", "quota", "default", fmt.Sprint(m.QuotaBackendBytes, "B")); err != nil {
			return err
		}
		// The stores that run take it up within a second, and any of them may lead.
		for i := range s.cluster.Nodes {
			for i != s.index {
				status, err := s.tenant.Status(i)
				if err != nil {
					return err
				} else if status.DbSizeQuota == m.QuotaBackendBytes {
					break
				}
			}
		}
	}
	s.node().Reconfigure(requestLimit(s.Cfg.MaxRequestBytes), requestLimit(m.MaxRequestBytes))
	s.node().Revive()
	if s.afterStart != nil {
		s.afterStart()
	}
	m.TickMs = tickMs
	s.Cfg, s.stopped = m.ServerConfig, make(chan struct{})
	for _, unused := range append(m.PeerListeners, m.ClientListeners...) {
		unused.Close()
	}
	stop := cluster.Relay(m.GRPCListener, s.node().EtcdAddress(), new(sync.Map))
	m.ServerClosers = []func(){stop, sync.OnceFunc(func() { close(s.stopped) })}
	m.RaftHandler = new(testutil.PauseableHandler)
	// Or else Close looks into etcd's files.
	m.Closed = true
	if m.Client == nil {
		m.Client, err = NewClientV3(m)
	}
	return err
}

// importDatabase replaces the tenant with etcd's database file, if the test has written one while the member was down.
func (m *Member) importDatabase(t testutil.TB) {
	file := filepath.Join(m.SnapDir(), "db")
	if _, err := os.Stat(file); err != nil {
		return
	}
	// The test has created only the buckets for keys.
	database := backend.NewDefaultBackend(m.Logger, file)
	tx := database.BatchTx()
	tx.LockOutsideApply()
	for _, bucket := range schema.AllBuckets {
		tx.UnsafeCreateBucket(bucket)
	}
	tx.Unlock()
	cluster.Check(t, database.Close())

	cluster.Until(t, "the file is imported", func() error {
		// The import fails until the old tenant is gone.
		m.Server.cluster.Ctl("etcd", "delete", "default")
		_, err := m.Server.cluster.Ctl("etcd", "import", "default", file, "--skip-hash-check")
		return err
	})
}

// Stop also waits until a remaining minority knows no leader. The tests sleep for that, by etcd's tick.
func (m *Member) Stop(t testutil.TB) {
	m.replacedStop(t)
	cluster.Until(t, "a minority has no leader", func() error {
		running, led := 0, false
		for i := range m.Server.cluster.Nodes {
			if status, err := m.Server.tenant.Status(i); err == nil {
				running, led = running+1, led || status.Leader != 0
			}
		}
		if led && 2*running <= len(m.Server.nodes) {
			return errors.New("it has one")
		}
		return nil
	})
}

// CheckLeaderTransition waits until the member knows a new leader, and returns it. etcd's version reads the leader three
// times for one decision. Here each read is a request, so it could return 0 if the election began between two of them.
func CheckLeaderTransition(m *Member, oldLeader uint64) uint64 {
	for {
		if leader := m.Server.Lead(); leader != 0 && leader != oldLeader {
			return leader
		}
	}
}

// Metric reads the member's etcd port. A missing series counts as zero: a method has none before its first call.
func (m *Member) Metric(name string, labels ...string) (string, error) {
	page, err := cluster.Run("curl", "-fsS", "--noproxy", "*", m.Server.node().EtcdAddress()+"/metrics")
	for line := range strings.Lines(page) {
		isMissing := func(label string) bool { return !strings.Contains(line, label) }
		if strings.HasPrefix(line, name) && !slices.ContainsFunc(labels, isMissing) {
			return strings.Fields(line)[1], nil
		}
	}
	return "0", err
}

func (s *store) node() *cluster.Node         { return s.nodes[s.id] }
func (s *store) MemberID() types.ID          { return s.id }
func (s *store) Leader() types.ID            { return types.ID(s.Lead()) }
func (s *store) HardStop()                   { s.node().Kill() }
func (s *store) StopNotify() <-chan struct{} { return s.stopped }
func (s *store) CutPeer(id types.ID)         { s.node().Cut(s.nodes[id]) }
func (s *store) MendPeer(id types.ID)        { s.node().Mend(s.nodes[id]) }
func (s *store) PauseSending()               { s.cluster.Isolate(s.node()) }
func (s *store) ResumeSending()              { s.cluster.Heal() }

func (s *store) TryTransferLeadershipOnShutdown() error { return s.node().Stop() }

func (s *store) Lead() uint64 {
	// Callers spin on this.
	time.Sleep(5 * time.Millisecond)
	status, _ := s.tenant.Status(s.index)
	return status.GetLeader()
}

func (s *store) ReadyNotify() <-chan struct{} {
	ready := make(chan struct{})
	// Launch has waited.
	close(ready)
	return ready
}
