package etcd

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/protobuf/proto"
)

var (
	longKey       = strings.Repeat("k", 300)
	longValue     = strings.Repeat("v", 6000)
	abbreviations = strings.NewReplacer(longKey, "kkk...", longValue, "vvv...")
)

// A generator makes random requests from few keys, leases and names, so that they often collide.
type generator struct {
	*rand.Rand
	// The current revision, and that of the last compaction.
	revision, compacted int64
	// The winner of the last campaign.
	leader *v3electionpb.LeaderKey
	// The key of the last lock that was acquired.
	lockKey []byte
	hasAuth bool
}

func oneOf[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g *generator) rarely() bool { return g.IntN(8) == 0 }

func (g *generator) key() []byte {
	return []byte(oneOf(g, "a", "a\x00", "a/", "a/1", "a/2", "b", "c", "\x00", "\xff", longKey))
}

// end returns the end of a range that starts at key. With auth the range is never empty, because whether etcd permits
// an empty range depends on the shape of its tree of permissions.
func (g *generator) end(key []byte) []byte {
	unbounded := []byte{0}
	end := oneOf(g, nil, nil, nil, unbounded, []byte("z"), g.key())
	if g.hasAuth && !bytes.Equal(end, unbounded) && bytes.Compare(end, key) <= 0 {
		return nil
	}
	return end
}

func (g *generator) value() []byte { return []byte(oneOf(g, "", "1", "2", longValue)) }

func (g *generator) lease() int64 { return oneOf[int64](g, 1, 2, 3, math.MaxInt64) }

// anyRevision may also return a compacted or a future revision.
func (g *generator) anyRevision() int64 { return g.compacted - 1 + g.Int64N(g.revision-g.compacted+3) }

func (g *generator) get() *pb.RangeRequest {
	key := g.key()
	request := &pb.RangeRequest{
		Key: key, RangeEnd: g.end(key), Limit: oneOf[int64](g, 0, 0, 1, 3), Revision: oneOf(g, 0, 0, g.anyRevision()),
		KeysOnly: g.rarely(), CountOnly: g.rarely(),
	}
	if g.rarely() {
		// Only keys have no ties, whose order etcd leaves open.
		request.SortOrder = oneOf(g, pb.RangeRequest_ASCEND, pb.RangeRequest_DESCEND)
	}
	if g.rarely() {
		request.MinModRevision, request.MaxCreateRevision = g.anyRevision(), g.anyRevision()
	}
	return request
}

func (g *generator) put() *pb.PutRequest {
	return &pb.PutRequest{
		Key: g.key(), Value: g.value(), Lease: oneOf(g, 0, 0, 0, g.lease()), PrevKv: g.rarely(),
		IgnoreValue: g.IntN(30) == 0, IgnoreLease: g.IntN(30) == 0,
	}
}

func (g *generator) delete() *pb.DeleteRangeRequest {
	key := g.key()
	return &pb.DeleteRangeRequest{Key: key, RangeEnd: oneOf(g, nil, g.end(key)), PrevKv: g.rarely()}
}

func (g *generator) txn(depth int) *pb.TxnRequest {
	request := &pb.TxnRequest{Success: g.branch(depth), Failure: g.branch(depth)}
	for range g.IntN(3) {
		compare := oneOf(g,
			&pb.Compare{Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: g.Int64N(3)}},
			&pb.Compare{Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: g.anyRevision()}},
			&pb.Compare{Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: g.value()}},
			&pb.Compare{Target: pb.Compare_LEASE, TargetUnion: &pb.Compare_Lease{Lease: g.lease()}})
		compare.Key = g.key()
		compare.RangeEnd, compare.Result = g.end(compare.Key), pb.Compare_CompareResult(g.IntN(4))
		request.Compare = append(request.Compare, compare)
	}
	return request
}

func (g *generator) branch(depth int) (ops []*pb.RequestOp) {
	for range g.IntN(3) {
		// etcd 3.7.4 crashes if such a put follows a delete of its key in the same transaction.
		put := g.put()
		put.IgnoreValue, put.IgnoreLease = false, false

		op := oneOf(g,
			&pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: g.get()}},
			&pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}},
			&pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: g.delete()}})
		if depth < 2 && g.rarely() {
			op.Request = &pb.RequestOp_RequestTxn{RequestTxn: g.txn(depth + 1)}
		}
		ops = append(ops, op)
	}
	return ops
}

// dataRequest returns a request for keys, leases, locks or elections that does not block.
func (g *generator) dataRequest() proto.Message {
	if g.IntN(3) > 0 {
		return oneOf[proto.Message](g, g.get(), g.put(), g.put(), g.delete(), g.txn(0), g.txn(0))
	}

	// With a new name nobody waits.
	lease, name := g.lease(), fmt.Append(nil, "name", g.revision)
	return oneOf[proto.Message](g,
		&pb.LeaseGrantRequest{ID: lease, TTL: 90_000},
		&pb.LeaseGrantRequest{ID: lease, TTL: oneOf[int64](g, 9e9, 9e9+1)},
		&pb.LeaseRevokeRequest{ID: lease},
		&pb.LeaseTimeToLiveRequest{ID: lease, Keys: !g.rarely()},
		&pb.LeaseLeasesRequest{},
		&v3lockpb.LockRequest{Name: name, Lease: lease},
		&v3lockpb.UnlockRequest{Key: g.lockKey},
		&v3electionpb.CampaignRequest{Name: name, Lease: lease, Value: g.value()},
		&v3electionpb.LeaderRequest{Name: g.leader.GetName()},
		&v3electionpb.ProclaimRequest{Leader: g.leader, Value: g.value()},
		&v3electionpb.ResignRequest{Leader: g.leader})
}

// authRequest returns a request that reads or changes users and roles. It invalidates no token.
func (g *generator) authRequest() proto.Message {
	user, role := oneOf(g, "alice", "bob", "carol"), oneOf(g, "red", "green")
	if g.rarely() {
		return oneOf[proto.Message](g,
			&pb.AuthUserAddRequest{Name: user, Options: &authpb.UserAddOptions{NoPassword: true}},
			&pb.AuthUserDeleteRequest{Name: "carol"},
			&pb.AuthUserRevokeRoleRequest{Name: user, Role: role},
			&pb.AuthRoleDeleteRequest{Role: role},
			&pb.AuthenticateRequest{Name: "alice", Password: "wrong"},
			&pb.AuthUserListRequest{}, &pb.AuthRoleListRequest{}, &pb.AuthStatusRequest{})
	}

	// A key always has the same end, because etcd leaves the order of permissions with the same key open.
	bounds := oneOf(g, [2]string{"a", ""}, [2]string{"a/", "b"}, [2]string{"b", "z"}, [2]string{"\x00", "\x00"})
	key, end := []byte(bounds[0]), []byte(bounds[1])
	permission := &authpb.Permission{PermType: authpb.Permission_Type(g.IntN(3)), Key: key, RangeEnd: end}
	grant := &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission}
	return oneOf[proto.Message](g, grant, grant,
		&pb.AuthRoleAddRequest{Name: role},
		&pb.AuthRoleGetRequest{Role: role},
		&pb.AuthRoleRevokePermissionRequest{Role: role, Key: key, RangeEnd: end},
		&pb.AuthUserGrantRoleRequest{User: user, Role: role},
		&pb.AuthUserGetRequest{Name: user})
}
