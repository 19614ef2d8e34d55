// What `make bench WHAT=etcd` runs: three nodes and three members of etcd in turns, new ones for each measurement.
// It prints the medians of the rounds as a table.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"skerry/tests/etcd/cluster"
)

var (
	only   = flag.String("rows", "put,txn-put,get,range,watch,latency,tenants,connections", "what to measure")
	rounds = flag.Int("rounds", 3, "how often; the tenants are measured once")
	scale  = flag.Float64("scale", 1, "a factor for the numbers of requests, tenants and connections, and for times")
)

func scaled(count int) int { return max(1, int(float64(count)**scale)) }

func main() {
	flag.Parse()
	fmt.Println("| measure | Skerry | etcd | ratio |\n| --- | --- | --- | --- |")
	for name := range strings.SplitSeq(*only, ",") {
		var skerry, etcd results
		switch row := rows[name]; {
		case name == "tenants":
			skerry.measure(startSkerry, tenants)
		case row == nil:
			log.Fatalf("the rows are %s", flag.Lookup("rows").DefValue)
		default:
			for range *rounds {
				skerry.measure(startSkerry, row)
				etcd.measure(startEtcd, row)
			}
		}
		for _, measure := range skerry.measures {
			ours, others := percentile(skerry.values[measure], 50), "- | -"
			if etcd.values != nil {
				theirs := percentile(etcd.values[measure], 50)
				others = fmt.Sprintf("%.2f | %.2f", theirs, ours/theirs)
			}
			fmt.Printf("| %s | %.2f | %s |\n", measure, ours, others)
		}
	}
}

func percentile(values []float64, percent int) float64 {
	slices.Sort(values)
	return values[len(values)*percent/100]
}

type results struct {
	measures []string
	values   map[string][]float64
}

func (r *results) report(measure string, value float64) {
	if r.values[measure] == nil {
		r.measures = append(r.measures, measure)
	}
	r.values[measure] = append(r.values[measure], value)
}

func (r *results) measure(start, row func(*servers)) {
	if r.values == nil {
		r.values = map[string][]float64{}
	}
	s := &servers{results: r}
	defer s.stop()
	start(s)
	for _, endpoint := range s.endpoints {
		client := s.client(endpoint)
		cluster.Until(s, "the servers answer", func() error {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			_, err := client.Get(ctx, "key")
			return err
		})
		client.Close()
	}
	row(s)
}

// The servers of one measurement. They are a cluster.T.
type servers struct {
	*results
	endpoints []string
	processes []*cluster.Process
	access    cluster.Access
	cleanups  []func()
	failed    bool
}

func startSkerry(s *servers) {
	c := cluster.Start(s, cluster.Options{Size: 3})
	s.access, s.endpoints = c.Access, c.Create(s, "default").Endpoints
	for _, node := range c.Nodes {
		s.processes = append(s.processes, node.Process)
	}
}

func startEtcd(s *servers) {
	hosts := []string{cluster.NewHost(), cluster.NewHost(), cluster.NewHost()}
	var members []string
	for _, host := range hosts {
		members = append(members, host+"=http://"+host+":10380")
	}
	for _, host := range hosts {
		clients, peers := "http://"+host+":10379", "http://"+host+":10380"
		s.endpoints = append(s.endpoints, clients)
		s.processes = append(s.processes, cluster.Spawn(s, "etcd", "--name", host, "--data-dir", s.TempDir(),
			"--listen-client-urls", clients, "--advertise-client-urls", clients, "--listen-peer-urls", peers,
			"--initial-advertise-peer-urls", peers, "--initial-cluster", strings.Join(members, ","),
			"--log-level=error"))
	}
}

func (s *servers) client(endpoints ...string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	cluster.Check(s, err)
	s.Cleanup(func() { client.Close() })
	return client
}

// stat adds up fields of /proc/PID/stat, numbered as in proc(5), over the servers.
func (s *servers) stat(fields ...int) (sum float64) {
	for _, process := range s.processes {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", process.Pid()))
		cluster.Check(s, err)
		for _, field := range fields {
			sum += s.number(strings.Fields(string(text))[field-1])
		}
	}
	return sum
}

func (s *servers) number(text string) float64 {
	value, err := strconv.ParseFloat(text, 64)
	cluster.Check(s, err)
	return value
}

func (s *servers) residentKiB() float64 { return s.stat(24) * float64(os.Getpagesize()) / 1024 }

// processorSeconds returns the time that the servers compute during work.
func (s *servers) processorSeconds(work func()) float64 {
	before := s.stat(14, 15)
	work()
	return (s.stat(14, 15) - before) / 100
}

func (s *servers) stop() {
	for _, cleanup := range slices.Backward(s.cleanups) {
		cleanup()
	}
	if s.failed {
		os.Exit(1)
	}
}

func (s *servers) Cleanup(cleanup func())            { s.cleanups = append(s.cleanups, cleanup) }
func (s *servers) Failed() bool                      { return s.failed }
func (s *servers) Logf(text string, values ...any)   { log.Printf(text, values...) }
func (s *servers) Errorf(text string, values ...any) { s.Logf(text, values...); s.failed = true }
func (s *servers) Fatalf(text string, values ...any) { s.Errorf(text, values...); s.stop() }

func (s *servers) TempDir() string {
	directory, err := os.MkdirTemp("", "skerry-bench-")
	cluster.Check(s, err)
	s.Cleanup(func() { os.RemoveAll(directory) })
	return directory
}
