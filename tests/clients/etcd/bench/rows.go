package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"skerry/tests/etcd/cluster"
)

const writes = " --val-size 1024 --key-space-size 100000"

var rows = map[string]func(*servers){
	"put":     func(s *servers) { s.load("put of 1 KiB", 30_000, "put"+writes) },
	"txn-put": func(s *servers) { s.load("txn-put of 1 KiB", 30_000, "txn-put"+writes) },
	"get": func(s *servers) {
		s.fill()
		s.load("linearizable get", 50_000, "range key-00")
	},
	"range": func(s *servers) {
		s.fill()
		s.load("range of 100", 5_000, "range key- --prefix")
	},
	"watch":       watch,
	"latency":     latency,
	"connections": connections,
}

// value returns bytes that cannot be compressed.
func value(size int) string {
	bytes := make([]byte, size)
	for i := range bytes {
		bytes[i] = byte(rand.Int())
	}
	return string(bytes)
}

func (s *servers) fill() {
	client := s.client(s.endpoints...)
	for i := range 100 {
		_, err := client.Put(context.Background(), fmt.Sprintf("key-%02d", i), value(1024))
		cluster.Check(s, err)
	}
}

// benchmark runs etcd's tool, whose clients use all servers in turn. It returns a function that finds the last figure
// after a label, and the servers' processor time in microseconds.
func (s *servers) benchmark(words string, count int) (figure func(label string) float64, micros float64) {
	var output string
	var err error
	line := fmt.Sprintln("benchmark --precise --endpoints", strings.Join(s.endpoints, ","), words, count)
	micros = 1e6 * s.processorSeconds(func() { output, err = cluster.Run(strings.Fields(line)...) })
	if err != nil || strings.Contains(output, "Error distribution") {
		s.Fatalf("%v\n%s", err, output)
	}
	return func(label string) float64 {
		found := regexp.MustCompile(`(?s).*` + label + `\s+(\S+)`).FindStringSubmatch(output)
		if found == nil {
			s.Fatalf("no %q in %s", label, output)
		}
		return s.number(found[1])
	}, micros
}

func (s *servers) load(what string, total int, words string) {
	figure, micros := s.benchmark(words+" --clients 500 --conns 10 --total", scaled(total))
	s.report(what+", 500 clients: servers' us", micros/float64(scaled(total)))
	s.report(what+", 500 clients: a second", figure("Requests/sec:"))
}

func watch(s *servers) {
	// One put at a time, so that the events of several are not sent together. The time includes creating the watchers.
	puts := scaled(100)
	_, micros := s.benchmark(
		"watch --streams 100 --watch-per-stream 100 --clients 10 --conns 10 --put-rate 5 --put-total", puts)
	s.report("an event to 10,000 watchers: servers' ms", micros/1e3/float64(puts))
}

func latency(s *servers) {
	count := scaled(1500)
	figure, _ := s.benchmark("put"+writes+" --total", count)
	s.report("one client's put: p50, us", 1e6*figure("50% in"))

	// The tool's watch-latency begins at the put's answer, and so counts zero for each event that overtakes it. A
	// client cannot see the commit: this begins at the request, and takes each pair of servers in turn.
	var clients []*clientv3.Client
	var watches []clientv3.WatchChan
	for i, endpoint := range s.endpoints {
		clients = append(clients, s.client(endpoint))
		watches = append(watches, s.client(endpoint).Watch(context.Background(), fmt.Sprint("watched-", i)))
	}
	var micros []float64
	for i := range count {
		watcher, data, answered := i/3%3, value(1024), make(chan struct{})
		start := time.Now()
		go func() {
			_, err := clients[i%3].Put(context.Background(), fmt.Sprint("watched-", watcher), data)
			cluster.Check(s, err)
			close(answered)
		}()
		if response := <-watches[watcher]; len(response.Events) != 1 {
			s.Fatalf("a watcher got %v", response)
		}
		micros = append(micros, 1e6*time.Since(start).Seconds())
		<-answered
	}
	s.report("from sending a put to its event: p50, us", percentile(micros, 50))
}

func connections(s *servers) {
	count, before := scaled(15_000), s.residentKiB()
	for i := range count {
		conn, err := grpc.NewClient("passthrough:///"+strings.TrimPrefix(s.endpoints[i%3], "http://"),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithReadBufferSize(0), grpc.WithWriteBufferSize(0))
		cluster.Check(s, err)
		s.Cleanup(func() { conn.Close() })
		stream, err := etcdserverpb.NewWatchClient(conn).Watch(context.Background())
		cluster.Check(s, err)
		cluster.Check(s, stream.Send(&etcdserverpb.WatchRequest{RequestUnion: &etcdserverpb.WatchRequest_CreateRequest{
			CreateRequest: &etcdserverpb.WatchCreateRequest{Key: fmt.Append(nil, "key-", i)},
		}}))
		if response, err := stream.Recv(); err != nil || response.Canceled {
			s.Fatalf("watch %d: %v %v", i, response, err)
		}
	}
	time.Sleep(time.Duration(scaled(5)) * time.Second)
	s.report(fmt.Sprint(count, " idle connections with a watch: KiB each"), (s.residentKiB()-before)/float64(count))
}

func tenants(s *servers) {
	count, period := scaled(1000), time.Duration(scaled(20))*time.Second
	idle := func() (percent, mib float64) {
		time.Sleep(period)
		return 100 * s.processorSeconds(func() { time.Sleep(period) }) / period.Seconds(), s.residentKiB() / 1024
	}
	percentBefore, mibBefore := idle()
	all := make([]*cluster.Tenant, count)
	var creators, writers errgroup.Group
	creators.SetLimit(8)
	for i := range all {
		creators.Go(func() error { all[i] = s.access.Create(s, fmt.Sprint("tenant-", i)); return nil })
	}
	creators.Wait()
	percent, mib := idle()
	s.report(fmt.Sprint(count, " tenants without clients: added % of a core, all nodes"), percent-percentBefore)
	s.report(fmt.Sprint(count, " tenants without clients: added MiB, all nodes"), mib-mibBefore)

	const interval = time.Second * 10 / 12
	clients, millis := make([]*clientv3.Client, count), make([][]float64, count)
	for i, tenant := range all {
		clients[i] = tenant.Client(tenant.Endpoints[i%3])
		_, err := clients[i].Put(context.Background(), "key", "")
		cluster.Check(s, err)
	}
	start := time.Now()
	for i, client := range clients {
		writers.Go(func() error {
			// A write's time counts from when it was due, so that a slow one does not hide those behind it.
			for due := rand.N(interval); due < period; due += interval {
				time.Sleep(due - time.Since(start))
				if _, err := client.Put(context.Background(), "key", value(600)); err != nil {
					return err
				}
				millis[i] = append(millis[i], 1e3*(time.Since(start)-due).Seconds())
			}
			return nil
		})
	}
	seconds := s.processorSeconds(func() { cluster.Check(s, writers.Wait()) })
	what := fmt.Sprint(count, " tenants at 1.2 writes a second: ")
	s.report(what+"cores, all nodes", seconds/time.Since(start).Seconds())
	s.report(what+"p50, ms", percentile(slices.Concat(millis...), 50))
	s.report(what+"p99, ms", percentile(slices.Concat(millis...), 99))
}
