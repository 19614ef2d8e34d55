// The loads in Go of tests/tests/everything, and its checker of registers.
//
//	loads run SCHEDULERS CERTS SEED MIB MOUNT APISERVER    works until SIGTERM, and then reads everything back
//	loads registers FILE                                   judges a history with Porcupine
//
// Each line of output has a word, the name of a load, and the rest: `done` or `failed` and the microseconds of an
// operation, or `good` or `bad` and the reason for a verdict. `ready` says that all loads have their data.
package main

import (
	"context"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/txnkv"
)

// After this time a client gives an operation up, and may leave its locks behind.
const timeout = 10 * time.Second

// The name under which the reads of all loads are counted, so that they hide no pause of the writes.
const reads = "reads"

var seed int

// A load works until the context ends, and returns what it has checked.
type load func(context.Context) string

func main() {
	if os.Args[1] == "registers" {
		judgeRegisters(os.Args[2])
		return
	}
	logger, properties, err := log.InitLoggerWithWriteSyncer(&log.Config{Level: "error"}, os.Stderr, os.Stderr)
	must(err)
	log.ReplaceGlobals(logger, properties)
	certs := os.Args[3]
	config.UpdateGlobal(func(all *config.Config) {
		all.Security = config.NewSecurity(certs+"/ca.crt", certs+"/client.crt", certs+"/client.key", nil)
	})
	client, err := txnkv.NewClient(strings.Split(os.Args[2], ","))
	must(err)
	seed = number(os.Args[4])
	db := database{client}
	loads := map[string]load{
		"bank": bank(db), "lists": lists(db), "bulk": bulk(db, number(os.Args[5])),
		"juicefs": files(os.Args[6]), "kubernetes": configMaps(os.Args[7]),
	}
	running, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	say("ready", "all", "loads")
	var all sync.WaitGroup
	for name, run := range loads {
		all.Go(func() { say("good", name, "%s", run(running)) })
	}
	all.Wait()
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func number(text string) int {
	it, err := strconv.Atoi(text)
	must(err)
	return it
}

func say(word, load, format string, values ...any) {
	fmt.Println(word, load, strings.ReplaceAll(fmt.Sprintf(format, values...), "\n", " "))
}

// attempt runs one operation, and reports its time.
func attempt(load string, operation func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	// Not at once: the client releases locks in the background, with this context.
	time.AfterFunc(timeout, cancel)
	began, word := time.Now(), "done"
	err := operation(ctx)
	if err != nil {
		word = "failed"
		fmt.Fprintf(os.Stderr, "%s %s: %.300v\n", time.Now().UTC().Format(time.TimeOnly), load, err)
	}
	say(word, load, "%d", time.Since(began).Microseconds())
	return err
}

// insist repeats an operation until it succeeds. The drill notices a load that stands still.
func insist(load string, operation func(context.Context) error) {
	for attempt(load, operation) != nil {
		time.Sleep(500 * time.Millisecond)
	}
}

// pace has workers take at most `rate` steps a second in all, until the context ends.
func pace(running context.Context, purpose string, workers, rate int, step func(worker int, rng *rand.Rand)) {
	var all sync.WaitGroup
	for worker := range workers {
		rng := rand.New(rand.NewPCG(uint64(seed), uint64(crc32.ChecksumIEEE(fmt.Append(nil, purpose, worker)))))
		all.Go(func() {
			// The workers begin their steps together, so that they meet even at a low rate.
			for ticks := time.Tick(time.Duration(workers) * time.Second / time.Duration(rate)); running.Err() == nil; <-ticks {
				step(worker, rng)
			}
		})
	}
	all.Wait()
}
