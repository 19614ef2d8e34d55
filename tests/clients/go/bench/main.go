// The load generator of the scenario `transfers` (benches/src/scenario/transfers), for TiKV's Go client and for etcd.
//
//	skerry-go-load skerry SCHEDULER
//	skerry-go-load etcd MEMBER
//
// It answers each line of JSON on its input with one on its output, until the input ends. The scenario chooses all keys
// and computes all figures, so that every client gets the same load and is judged in the same way.
package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The size of all values. An account's first eight bytes are its balance.
	valueBytes = 100
	// The accounts that one call opens or reads.
	batchSize = 500
)

// errConflict means that an attempt has lost against another transaction, and should be repeated.
var errConflict = errors.New("conflict")

// A system is a client of Skerry or of etcd.
type system interface {
	// open writes new accounts.
	open(ctx context.Context, keys []key, balance int64) error
	// read returns the values of those keys that exist, in any order.
	read(ctx context.Context, keys []key) ([][]byte, error)
	put(ctx context.Context, key key, value []byte) error
	// transfer makes one attempt.
	transfer(ctx context.Context, step step, mode mode) error
}

// A key is hexadecimal in JSON.
type key []byte

func (k *key) UnmarshalText(text []byte) (err error) {
	*k, err = hex.AppendDecode(nil, text)
	return err
}

// A step moves an amount between two accounts. Without `From`, it is a put of the key `To`.
type step struct {
	From, To key
	Amount   int64
}

// A mode says how Skerry's transactions lock and commit. etcd has only one way.
type mode struct {
	Pessimistic bool `json:"is_pessimistic"`
	Async       bool `json:"is_async"`
	Contended   bool `json:"is_contended"`
}

// A load has clients take the steps in turn, again and again.
type load struct {
	Steps   []step
	Mode    mode
	Clients int
	taken   atomic.Int64
}

// A request has one of these fields.
type request struct {
	Open *struct {
		Keys    []key
		Balance int64
	}
	Read []key
	// Replaces the load. It is large, so it is not sent while the servers are measured.
	Prepare *load
	// Runs the load for this many seconds.
	Run float64
}

// A tally is what one client has done in a window.
type tally struct {
	// One for each commit, including its retries.
	LatenciesUs []int64 `json:"latencies_us,omitempty"`
	// The commits before the end of the window.
	InTime  int `json:"in_time"`
	Retries int `json:"retries"`
	Failed  int `json:"failed"`
}

func main() {
	if err := serve(context.Background(), os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "skerry-go-load:", err)
		os.Exit(1)
	}
}

func serve(ctx context.Context, arguments []string) error {
	// This process shares its cores with the servers.
	debug.SetGCPercent(400)

	target, err := connect(arguments)
	if err != nil {
		return err
	}

	requests := json.NewDecoder(os.Stdin)
	requests.DisallowUnknownFields()
	var prepared *load
	for {
		var next request
		if err := requests.Decode(&next); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}

		var response any
		switch {
		case next.Open != nil:
			err = openAccounts(ctx, target, next.Open.Keys, next.Open.Balance)
		case next.Read != nil:
			response, err = readBalances(ctx, target, next.Read)
		case next.Prepare != nil:
			prepared = next.Prepare
		default:
			response = prepared.run(ctx, target, time.Duration(next.Run*float64(time.Second)))
		}
		if err != nil {
			return err
		}
		if err := json.NewEncoder(os.Stdout).Encode(response); err != nil {
			return err
		}
	}
}

func connect(arguments []string) (system, error) {
	switch {
	case len(arguments) == 2 && arguments[0] == "skerry":
		return connectSkerry(arguments[1])
	case len(arguments) == 2 && arguments[0] == "etcd":
		return connectEtcd(arguments[1])
	default:
		return nil, errors.New("usage: skerry-go-load skerry|etcd ADDRESS")
	}
}

func openAccounts(ctx context.Context, target system, accounts []key, balance int64) error {
	for keys := range slices.Chunk(accounts, batchSize) {
		if err := target.open(ctx, keys, balance); err != nil {
			return err
		}
	}
	return nil
}

func readBalances(ctx context.Context, target system, accounts []key) ([]int64, error) {
	balances := []int64{}
	for keys := range slices.Chunk(accounts, batchSize) {
		values, err := target.read(ctx, keys)
		if err != nil {
			return nil, err
		}
		for _, value := range values {
			balances = append(balances, balanceOf(value))
		}
	}
	return balances, nil
}

// run returns when every client has finished its last attempt. No attempt begins after the end of the window.
func (l *load) run(ctx context.Context, target system, window time.Duration) []tally {
	end := time.Now().Add(window)
	tallies := make([]tally, l.Clients)
	var firstFailure sync.Once

	runClient := func(tally *tally) {
		for began := time.Now(); began.Before(end); began = time.Now() {
			step := l.Steps[int(l.taken.Add(1)-1)%len(l.Steps)]
			err := attempt(ctx, target, step, l.Mode)
			for err == errConflict && time.Now().Before(end) {
				tally.Retries++
				err = attempt(ctx, target, step, l.Mode)
			}

			if err == nil {
				tally.LatenciesUs = append(tally.LatenciesUs, time.Since(began).Microseconds())
				if time.Now().Before(end) {
					tally.InTime++
				}
			} else if err != errConflict {
				tally.Failed++
				firstFailure.Do(func() { fmt.Fprintln(os.Stderr, "skerry-go-load:", err) })
			}
		}
	}

	var clients sync.WaitGroup
	for index := range tallies {
		clients.Go(func() { runClient(&tallies[index]) })
	}
	clients.Wait()
	return tallies
}

func attempt(ctx context.Context, target system, step step, mode mode) error {
	if step.From == nil {
		return target.put(ctx, step.To, newValue(0))
	}
	return target.transfer(ctx, step, mode)
}

// newValue returns a value that cannot be compressed, except for its balance.
func newValue(balance int64) []byte {
	value := make([]byte, valueBytes)
	rand.Read(value)
	binary.BigEndian.PutUint64(value, uint64(balance))
	return value
}

func balanceOf(value []byte) int64 {
	return int64(binary.BigEndian.Uint64(value))
}

// credited returns a copy of an account's value, with the amount added to its balance.
func credited(value []byte, amount int64) []byte {
	changed := slices.Clone(value)
	binary.BigEndian.PutUint64(changed, uint64(balanceOf(value)+amount))
	return changed
}
