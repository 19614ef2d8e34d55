// Serves Skerry's HTTP API for single keys through TiKV's Go client, so that tests/tests/drills/sick_node can drive it.
//
//	gateway SCHEDULERS CERTS
//
// GET and PUT of /kv/raw/KEY and /kv/txn/KEY use long-lived clients. Below /new, each request opens a client of its own.
package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

// A client's get returns nil for a key that is missing.
type client interface {
	get(ctx context.Context, key []byte) ([]byte, error)
	put(ctx context.Context, key, value []byte) error
	Close() error
}

type rawClient struct{ *rawkv.Client }

func (raw rawClient) get(ctx context.Context, key []byte) ([]byte, error) { return raw.Get(ctx, key) }

func (raw rawClient) put(ctx context.Context, key, value []byte) error {
	return raw.Put(ctx, key, value)
}

type txnClient struct{ *txnkv.Client }

func (transactions txnClient) get(ctx context.Context, key []byte) ([]byte, error) {
	txn, err := transactions.Begin()
	if err != nil {
		return nil, err
	}
	found, err := txn.Get(ctx, key)
	if tikverr.IsErrNotFound(err) {
		return nil, nil
	}
	return found.Value, err
}

func (transactions txnClient) put(ctx context.Context, key, value []byte) error {
	txn, err := transactions.Begin()
	if err != nil {
		return err
	}
	if err := txn.Set(key, value); err != nil {
		return err
	}
	return txn.Commit(ctx)
}

func open(ctx context.Context, kind string) (client, error) {
	schedulers := strings.Split(os.Args[1], ",")
	if kind == "raw" {
		raw, err := rawkv.NewClient(ctx, schedulers, config.GetGlobalConfig().Security)
		return rawClient{raw}, err
	}
	transactions, err := txnkv.NewClient(schedulers)
	return txnClient{transactions}, err
}

func serve(through client, response http.ResponseWriter, request *http.Request) {
	key := []byte(request.PathValue("key"))
	value, err := io.ReadAll(request.Body)
	if err == nil && request.Method == http.MethodPut {
		err = through.put(request.Context(), key, value)
	} else if err == nil {
		value, err = through.get(request.Context(), key)
	}

	switch {
	case err != nil:
		http.Error(response, err.Error(), http.StatusServiceUnavailable)
	case request.Method == http.MethodPut:
		response.WriteHeader(http.StatusNoContent)
	case value == nil:
		response.WriteHeader(http.StatusNotFound)
	default:
		response.Header().Set("Content-Length", fmt.Sprint(len(value)))
		response.Write(value)
	}
}

func main() {
	logger, properties, err := log.InitLoggerWithWriteSyncer(&log.Config{Level: "warn"}, os.Stderr, os.Stderr)
	must(err)
	log.ReplaceGlobals(logger, properties)
	certs := os.Args[2]
	config.UpdateGlobal(func(all *config.Config) {
		all.Security = config.NewSecurity(certs+"/ca.crt", certs+"/client.crt", certs+"/client.key", nil)
	})

	for _, kind := range []string{"raw", "txn"} {
		longLived, err := open(context.Background(), kind)
		must(err)
		http.HandleFunc("/kv/"+kind+"/{key...}", func(response http.ResponseWriter, request *http.Request) {
			serve(longLived, response, request)
		})
		http.HandleFunc("/new/kv/"+kind+"/{key...}", func(response http.ResponseWriter, request *http.Request) {
			opened, err := open(request.Context(), kind)
			if err != nil {
				http.Error(response, err.Error(), http.StatusServiceUnavailable)
				return
			}
			serve(opened, response, request)
			go opened.Close()
		})
	}

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	fmt.Println("Ready:", listener.Addr())
	must(http.Serve(listener, nil))
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}
