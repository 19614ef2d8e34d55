package etcd

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	plaintext "google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"skerry/tests/etcd/cluster"
)

// The same random requests go to a real etcd and to random nodes of Skerry, whose leader moves after each round. All
// responses, errors and events must be equal. The second half of the rounds has auth enabled.
func TestDifferential(t *testing.T) {
	const requestsPerRound = 300
	seed, rounds := numberFromEnvironment(t, "SEED", rand.N(1_000_000)), numberFromEnvironment(t, "ROUNDS", 60)
	t.Logf("SEED=%d repeats this run", seed)

	host := cluster.NewHost()
	url := "http://" + host + ":12379"
	cluster.Spawn(t, "etcd", "--data-dir", t.TempDir(), "--listen-client-urls", url, "--advertise-client-urls", url,
		"--listen-peer-urls", "http://"+host+":12380", "--unsafe-no-fsync", "--log-level=error")
	// A leader that moves during a write could leave its outcome unknown.
	c := cluster.Start(t, cluster.Options{Size: 3, Config: []string{
		"scheduler.leader-schedule-limit = 0", "scheduler.hot-region-schedule-limit = 0",
	}})
	tenant := c.Create(t, "default")

	d := &differential{
		t: t, generator: &generator{Rand: rand.New(rand.NewPCG(uint64(seed), 0)), revision: 1},
		etcd:   newSide(t, host+":12379"),
		skerry: newSide(t, c.Nodes[0].EtcdAddress(), c.Nodes[1].EtcdAddress(), c.Nodes[2].EtcdAddress()),
	}
	for round := range rounds {
		d.hasAuth = round >= rounds/2
		if d.hasAuth {
			d.enableAuth()
		}

		start := d.revision + 1
		for range requestsPerRound {
			if d.hasAuth && d.IntN(4) == 0 {
				d.compare(oneOf(d.generator, "root", "root", "root", "alice"), d.authRequest())
			} else {
				d.compare(oneOf(d.generator, "root", "root", "alice", "alice", "bob", "nobody"), d.dataRequest())
			}
		}
		d.contend(func(lease int64) proto.Message { return &v3lockpb.LockRequest{Name: []byte("x"), Lease: lease} })
		d.contend(func(lease int64) proto.Message {
			return &v3electionpb.CampaignRequest{Name: []byte("x"), Lease: lease}
		})
		require.Equal(t, d.events(d.etcd, start), d.events(d.skerry, start))

		if revision := d.anyRevision(); d.compare("root", &pb.CompactionRequest{Revision: revision}) {
			d.compacted = revision
		}
		if d.hasAuth {
			require.True(t, d.compare("root", &pb.AuthDisableRequest{}))
			clear(d.etcd.tokens)
			clear(d.skerry.tokens)
		}
		tenant.MoveLeader(d.IntN(len(c.Nodes)))
	}
	fmt.Printf("%d responses and %d errors were compared with etcd's\n", d.successes, d.failures)
}

// A side is one of the two systems that are compared.
type side struct {
	t     *testing.T
	nodes []*grpc.ClientConn
	// The tokens of the users who have logged in.
	tokens map[string]string
}

func newSide(t *testing.T, addresses ...string) *side {
	s := &side{t: t, tokens: map[string]string{}}
	for _, address := range addresses {
		node, err := grpc.NewClient(address, grpc.WithTransportCredentials(plaintext.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(1<<30)))
		require.NoError(t, err)
		t.Cleanup(func() { node.Close() })
		s.nodes = append(s.nodes, node)
	}
	return s
}

func (s *side) contextOf(user string) (context.Context, context.CancelFunc) {
	ctx := s.t.Context()
	if token, ok := s.tokens[user]; ok {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
	}
	return context.WithTimeout(ctx, cluster.Patience)
}

// send calls the unary method that takes this type of request.
func (s *side) send(node int, user string, request proto.Message) (proto.Message, error) {
	method := unaryMethodOf(request.ProtoReflect().Descriptor())
	output, err := protoregistry.GlobalTypes.FindMessageByName(method.Output().FullName())
	if err != nil {
		panic(err)
	}

	ctx, cancel := s.contextOf(user)
	defer cancel()
	response, path := output.New().Interface(), fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name())
	err = s.nodes[node%len(s.nodes)].Invoke(ctx, path, request, response)
	normalize(response)
	return response, err
}

func unaryMethodOf(input protoreflect.MessageDescriptor) protoreflect.MethodDescriptor {
	services := input.ParentFile().Services()
	for i := range services.Len() {
		methods := services.Get(i).Methods()
		for j := range methods.Len() {
			if method := methods.Get(j); method.Input() == input && !method.IsStreamingServer() {
				return method
			}
		}
	}
	panic("no method takes " + input.FullName())
}

func headerOf(response proto.Message) *pb.ResponseHeader {
	return response.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader()
}

// normalize removes what would also differ between two clusters of etcd.
func normalize(response proto.Message) {
	if header := headerOf(response); header != nil {
		header.ClusterId, header.MemberId, header.RaftTerm = 0, 0, 0
	}
	switch response := response.(type) {
	case *pb.LeaseTimeToLiveResponse:
		response.TTL = min(response.TTL, 1)
		slices.SortFunc(response.Keys, bytes.Compare)
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(response.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
	}
}

type differential struct {
	*generator
	t                   *testing.T
	etcd, skerry        *side
	successes, failures int
}

// compare sends a request to both sides, and returns whether it has succeeded.
func (d *differential) compare(user string, request proto.Message) bool {
	expected, expectedErr := d.etcd.send(0, user, request)
	actual, actualErr := d.skerry.send(d.Int(), user, request)
	what := abbreviations.Replace(fmt.Sprintf("%s sends %T %v", user, request, request))
	require.Equal(d.t, fmt.Sprint(expected), fmt.Sprint(actual), "%s: errors %v and %v", what, expectedErr, actualErr)
	// Both sides still have the same data after different errors, so the test can continue.
	assert.Equal(d.t, fmt.Sprint(expectedErr), fmt.Sprint(actualErr), what)
	if expectedErr != nil {
		d.failures++
		return false
	}

	d.successes++
	d.revision = max(d.revision, headerOf(expected).GetRevision())
	switch response := expected.(type) {
	case *v3electionpb.CampaignResponse:
		d.leader = response.Leader
	case *v3lockpb.LockResponse:
		d.lockKey = response.Key
	}
	return true
}

// enableAuth creates the users unless they exist, and logs them in.
func (d *differential) enableAuth() {
	users := []string{"root", "alice", "bob"}
	for _, user := range users {
		d.compare("root", &pb.AuthUserAddRequest{Name: user, Password: "secret"})
	}
	d.compare("root", &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	require.True(d.t, d.compare("root", &pb.AuthEnableRequest{}))

	for _, s := range []*side{d.etcd, d.skerry} {
		for _, user := range users {
			response, err := s.send(d.Int(), "nobody", &pb.AuthenticateRequest{Name: user, Password: "secret"})
			require.NoError(d.t, err)
			s.tokens[user] = response.(*pb.AuthenticateResponse).Token
		}
	}
}

// contend has a second lease wait for a lock or an election, until the lease of the holder is revoked.
func (d *differential) contend(acquire func(lease int64) proto.Message) {
	const holder, waiter = 10, 11
	d.compare("root", &pb.LeaseGrantRequest{ID: holder, TTL: 900})
	d.compare("root", &pb.LeaseGrantRequest{ID: waiter, TTL: 900})
	require.True(d.t, d.compare("root", acquire(holder)))

	outcomes := make(chan string, 2)
	for _, s := range []*side{d.etcd, d.skerry} {
		node := d.Int()
		go func() {
			response, err := s.send(node, "root", acquire(waiter))
			outcomes <- fmt.Sprint(response, err)
		}()
		cluster.Until(d.t, "the waiter has written its key", func() error {
			response, err := s.send(node, "root", &pb.RangeRequest{Key: []byte("x")})
			if err == nil && headerOf(response).Revision == d.revision {
				return fmt.Errorf("the revision is still %d", d.revision)
			}
			return err
		})
	}
	require.Empty(d.t, outcomes, "a waiter did not wait")

	d.compare("root", &pb.LeaseRevokeRequest{ID: holder})
	require.Equal(d.t, <-outcomes, <-outcomes)
	d.compare("root", &pb.LeaseRevokeRequest{ID: waiter})
}

// events returns the events of all keys, from the revision start to the current one.
func (d *differential) events(s *side, start int64) (events []string) {
	ctx, cancel := s.contextOf("root")
	defer cancel()
	stream, err := pb.NewWatchClient(oneOf(d.generator, s.nodes...)).Watch(ctx)
	require.NoError(d.t, err)
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: start, PrevKv: true}
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	require.NoError(d.t, stream.Send(request))

	for reached := start - 1; reached < d.revision; {
		response, err := stream.Recv()
		require.NoError(d.t, err)
		require.False(d.t, response.Canceled, response.CancelReason)
		for _, event := range response.Events {
			events, reached = append(events, event.String()), event.Kv.ModRevision
		}
	}
	return events
}
