//go:build never

package etcd

// These keep what `run` compiles in go.mod and go.sum.
import (
	_ "go.etcd.io/etcd/tests/v3/framework/integration"
	_ "k8s.io/apiserver/pkg/storage/cacher"
	_ "k8s.io/apiserver/pkg/storage/etcd3"
	_ "k8s.io/apiserver/pkg/storage/etcd3/testserver"
)
