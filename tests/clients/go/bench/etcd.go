package main

import (
	"context"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// As many as TiKV's Go client opens to each store.
const connections = 4

// etcd has several connections to one member.
type etcd []pb.KVClient

func connectEtcd(member string) (system, error) {
	var clients etcd
	for range connections {
		connection, err := grpc.NewClient(member, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return nil, err
		}
		clients = append(clients, pb.NewKVClient(connection))
	}
	return clients, nil
}

func (e etcd) client() pb.KVClient {
	return e[rand.IntN(len(e))]
}

func (e etcd) open(ctx context.Context, keys []key, balance int64) error {
	var request pb.TxnRequest
	for _, key := range keys {
		request.Success = append(request.Success, putOperation(key, newValue(balance)))
	}
	_, err := e.client().Txn(ctx, &request)
	return err
}

func (e etcd) read(ctx context.Context, keys []key) ([][]byte, error) {
	found, err := e.ranges(ctx, keys...)
	if err != nil {
		return nil, err
	}

	var values [][]byte
	for _, response := range found.Responses {
		for _, pair := range response.GetResponseRange().Kvs {
			values = append(values, pair.Value)
		}
	}
	return values, nil
}

func (e etcd) put(ctx context.Context, key key, value []byte) error {
	_, err := e.client().Put(ctx, &pb.PutRequest{Key: key, Value: value})
	return err
}

// transfer reads both accounts in one call, and writes them in another unless they have changed.
func (e etcd) transfer(ctx context.Context, step step, _ mode) error {
	found, err := e.ranges(ctx, step.From, step.To)
	if err != nil {
		return err
	}

	var request pb.TxnRequest
	for index, amount := range []int64{-step.Amount, step.Amount} {
		account := found.Responses[index].GetResponseRange().Kvs[0]
		revision := &pb.Compare_ModRevision{ModRevision: account.ModRevision}
		unchanged := &pb.Compare{Key: account.Key, Target: pb.Compare_MOD, TargetUnion: revision}
		request.Compare = append(request.Compare, unchanged)
		request.Success = append(request.Success, putOperation(account.Key, credited(account.Value, amount)))
	}

	written, err := e.client().Txn(ctx, &request)
	if err == nil && !written.Succeeded {
		return errConflict
	}
	return err
}

// ranges reads keys in one linearizable transaction.
func (e etcd) ranges(ctx context.Context, keys ...key) (*pb.TxnResponse, error) {
	var request pb.TxnRequest
	for _, key := range keys {
		operation := &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key}}
		request.Success = append(request.Success, &pb.RequestOp{Request: operation})
	}
	return e.client().Txn(ctx, &request)
}

func putOperation(key key, value []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}}
}
