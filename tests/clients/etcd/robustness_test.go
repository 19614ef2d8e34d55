package etcd

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"
	"golang.org/x/time/rate"

	"skerry/tests/etcd/cluster"
)

// A history has at least this many revisions before its fault, and as many after it.
const revisionsAround = 100

// A fault strikes a node, and ends before it returns.
type fault func(*cluster.Cluster, *cluster.Tenant, *cluster.Node)

// linger lasts for about one to three elections.
func linger() { time.Sleep(500*time.Millisecond + rand.N(1500*time.Millisecond)) }

var faults = []struct {
	name   string
	strike fault
}{
	{"kill", func(_ *cluster.Cluster, _ *cluster.Tenant, node *cluster.Node) {
		node.Kill()
		linger()
		node.Revive()
	}},
	{"kill-all", func(c *cluster.Cluster, _ *cluster.Tenant, _ *cluster.Node) {
		for _, node := range c.Nodes {
			node.Kill()
		}
		for _, node := range c.Nodes {
			node.Start()
		}
	}},
	{"pause", func(_ *cluster.Cluster, _ *cluster.Tenant, node *cluster.Node) {
		node.Signal(syscall.SIGSTOP)
		linger()
		node.Signal(syscall.SIGCONT)
	}},
	{"partition", func(c *cluster.Cluster, _ *cluster.Tenant, node *cluster.Node) {
		c.Isolate(node)
		linger()
		c.Heal()
	}},
	{"one-way-partition", func(c *cluster.Cluster, _ *cluster.Tenant, node *cluster.Node) {
		node.Cut(c.Nodes...)
		linger()
		c.Heal()
	}},
	{"leader-moves", func(c *cluster.Cluster, tenant *cluster.Tenant, _ *cluster.Node) {
		for range 3 {
			tenant.MoveLeader((tenant.Leader() + 1) % len(c.Nodes))
		}
	}},
}

// Five and six have no common factor, so that thirty histories have each pair of traffic and fault.
var traffics = []traffic.Traffic{
	traffic.EtcdPutDeleteLease, traffic.Kubernetes, traffic.EtcdPut, traffic.KubernetesCreateDelete, traffic.EtcdDelete,
}

func numberFromEnvironment(t *testing.T, name string, usual int) int {
	number, err := strconv.Atoi(cmp.Or(os.Getenv(name), strconv.Itoa(usual)))
	require.NoError(t, err)
	return number
}

// etcd's traffic on three nodes under one fault, judged by etcd's model.
func TestRobustness(t *testing.T) {
	// etcd's 200 ms end too many writes on a busy machine, and each with an unknown outcome doubles the model's search.
	traffic.RequestTimeout = time.Second
	var histories, elections, requests, events atomic.Int64
	t.Cleanup(func() {
		fmt.Printf("%d valid histories, %d with a new term: %d requests, %d events\n",
			histories.Load(), elections.Load(), requests.Load(), events.Load())
	})
	for i := range numberFromEnvironment(t, "HISTORIES", 100) {
		fault, load := faults[i%len(faults)], traffics[i%len(traffics)]
		t.Run(fmt.Sprint(i, "-", fault.name), func(t *testing.T) {
			t.Parallel()
			c := cluster.Start(t, cluster.Options{Size: 3, Proxies: true, Config: []string{"raftstore.tick-interval = '40ms'"}})
			h := history{t: t, tenant: c.Create(t, "default", "--watch-progress-notify-interval", "200ms"), load: load}
			h.logger = zaptest.NewLogger(t, zaptest.Level(zap.ErrorLevel))
			h.record(func() {
				// Three times of four, the leader.
				fault.strike(c, h.tenant, c.Nodes[(h.tenant.Leader()+rand.N(4)/3)%len(c.Nodes)])
			})
			h.validate()
			if i == 0 {
				h.validateWithStaleRead()
				h.validateWithLostEvents()
			}
			histories.Add(1)
			if h.hadElection {
				elections.Add(1)
			}
			for _, it := range h.reports {
				requests.Add(int64(len(it.KeyValue)))
				events.Add(int64(it.WatchEventCount()))
			}
		})
	}
}

type history struct {
	t           *testing.T
	logger      *zap.Logger
	tenant      *cluster.Tenant
	load        traffic.Traffic
	audit       audit
	reports     []report.ClientReport
	hadElection bool
}

func (h *history) record(strike func()) {
	t, endpoints := h.t, h.tenant.Endpoints
	clients := client.NewSet(identity.NewIDProvider(), time.Now())
	defer clients.Close()
	var readers sync.WaitGroup
	defer readers.Wait()
	ctx, cancel := context.WithTimeout(t.Context(), 2*cluster.Patience)
	defer cancel()
	own, err := clients.NewClient(endpoints)
	require.NoError(t, err)
	// The model wants to see revision 1.
	cluster.Until(t, "the tenant answers", func() error { _, err := own.Get(ctx, "key"); return err })

	last, watched := make(chan int64, 1), make(chan error, 1)
	defer close(last)
	readers.Go(func() { h.audit.follow(ctx, h.tenant) })
	readers.Go(func() {
		watched <- client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: h.logger, Endpoints: endpoints, MaxRevisionChan: last, ClientSet: clients,
		})
	})
	stop := h.startTraffic(ctx, clients, own)
	defer stop()
	before := h.advance()
	strike()
	h.hadElection = h.advance() > before
	stop()

	last <- h.audit.conclude(ctx, t, own)
	assert.NoError(t, <-watched, "the watcher at each node reaches the last revision")
	h.reports = clients.Reports()
}

// advance waits for more revisions, and returns the term before them.
func (h *history) advance() uint64 {
	status, err := h.tenant.Status(h.tenant.Leader())
	require.NoError(h.t, err)
	h.audit.until(h.t, status.Header.Revision+revisionsAround)
	return status.RaftTerm
}

func (h *history) startTraffic(ctx context.Context, clients *client.ClientSet, own *client.RecordingClient) func() {
	var group sync.WaitGroup
	profile, finish := traffic.KeyValueMedium, make(chan struct{})
	requests := traffic.RunTrafficLoopParam{
		QPSLimiter:                         rate.NewLimiter(rate.Limit(profile.MaximalQPS), 100),
		IDs:                                clients.IdentityProvider(),
		LeaseIDStorage:                     identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(profile.MaxNonUniqueRequestConcurrency),
		KeyStore:                           traffic.NewKeyStore(10, "key"),
		Storage:                            traffic.NewKubernetesStorage(),
		Finish:                             finish,
	}
	watches := traffic.RunWatchLoopParam{
		Config: traffic.WatchDefault, QPSLimiter: requests.QPSLimiter, KeyStore: requests.KeyStore,
		Storage: requests.Storage, Finish: finish, Logger: h.logger,
	}
	t, endpoints := h.t, h.tenant.Endpoints
	require.NoError(t, traffic.SimulateKeyValueTraffic(ctx, &group, &profile, endpoints, clients, h.load, requests))
	require.NoError(t, traffic.SimulateWatchTraffic(ctx, &group, &watches.Config, endpoints, clients, h.load, watches))
	group.Go(func() { h.audit.compact(ctx, own, finish) })
	return sync.OnceFunc(func() {
		close(finish)
		group.Wait()
	})
}

func (h *history) judge() validate.RobustnessResult {
	config := validate.Config{ExpectRevisionUnique: h.load.ExpectUniqueRevision()}
	persisted := h.audit.persistedRequests(h.t, h.reports)
	reports := orderedByRevision(h.reports, persisted)
	return validate.ValidateAndReturnVisualize(h.logger, config, reports, persisted, cluster.Patience)
}

func (h *history) validate() {
	result := h.judge()
	if lines := result.Linearization; lines.Status == validate.Failure || lines.Status == validate.Timeout {
		page := filepath.Join(os.Getenv("SUITES"), filepath.Base(h.t.Name())+".html")
		require.NoError(h.t, porcupine.VisualizePath(lines.Model, lines.Info, page))
		h.t.Log("the history is in", page)
	}
	require.NoError(h.t, result.Error())
	// A check that was skipped is no error to the validator.
	for _, check := range []validate.Result{result.Linearization.Result, result.Watch, result.Serializable} {
		require.Equal(h.t, validate.Success, check.Status)
	}
}

// validateWithStaleRead shows that the check of linearizability can fail: after a response has shown a write, another
// client still reads revision 1.
func (h *history) validateWithStaleRead() {
	var read porcupine.Operation
	writeSeenAt := int64(math.MaxInt64)
	for _, it := range h.reports {
		for _, call := range it.KeyValue {
			response := call.Output.(model.MaybeEtcdResponse)
			if response.Revision > 1 {
				writeSeenAt = min(writeSeenAt, call.Return)
			} else if response.Revision == 1 && response.Range != nil {
				read = call
			}
		}
	}
	read.ClientId = math.MaxInt16
	read.Call = writeSeenAt + 1
	read.Return = writeSeenAt + 2

	recorded := h.reports
	h.reports = append(slices.Clone(recorded), report.ClientReport{KeyValue: []porcupine.Operation{read}})
	require.Equal(h.t, validate.Failure, h.judge().Linearization.Status)
	h.reports = recorded
}

// validateWithLostEvents shows that the checks of watches can fail: all watchers lose the same revisions.
func (h *history) validateWithLostEvents() {
	isLost := func(event model.WatchEvent) bool { return event.Revision%50 == 0 }
	for _, it := range h.reports {
		for _, watch := range it.Watch {
			for i, response := range watch.Responses {
				watch.Responses[i].Events = slices.DeleteFunc(response.Events, isLost)
			}
		}
	}
	fmt.Println("With events removed on purpose, the validator must find a difference:")
	require.Regexp(h.t, "broke (Reliable|Resumable)", h.judge().Watch.Message)
}
