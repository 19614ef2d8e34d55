package etcd

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"skerry/tests/etcd/cluster"
)

const configMaps = "/api/v1/namespaces/default/configmaps"

// An object is the part of an object, or of a list of them, that the test reads.
type object struct {
	Metadata struct {
		Name, UID, Continue string
		ResourceVersion     int64 `json:",string"`
	}
	Message string
	Items   []object
}

// An apiserver is the URL of one.
type apiserver string

var insecure = http.Client{Transport: &http.Transport{
	TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: true,
}}

// A control plane on a tenant with TLS, whose leader is killed every 20 seconds. Objects are created, listed in pages,
// and deleted, every tenth by the controller manager's garbage collector. Watchers must get each event once, in order.
func TestKubernetes(t *testing.T) {
	count := numberFromEnvironment(t, "OBJECTS", 10_000)
	c := cluster.Start(t, cluster.Options{Size: 3, TLS: true})
	tenant := c.Create(t, "kubernetes")
	// Without a cache, each page and each watch is a request to Skerry.
	servers := []apiserver{startAPIServer(t, tenant), startAPIServer(t, tenant, "--watch-cache=false")}
	startControllers(t, servers[0])

	limit, cancel := context.WithTimeout(t.Context(), 20*time.Minute)
	defer cancel()
	owner, err := servers[0].call(limit, "POST", configMaps, `{"metadata": {"name": "owner"}}`)
	require.NoError(t, err)
	group, ctx := errgroup.WithContext(limit)
	for _, server := range servers {
		group.Go(func() error { return server.watch(ctx, owner.Metadata.ResourceVersion, count) })
	}
	group.Go(func() error { return createListDelete(ctx, servers, owner.Metadata.UID, count) })
	done := make(chan error, 1)
	go func() { done <- group.Wait() }()
	for kills, ticks := 0, time.Tick(20*time.Second); ; kills++ {
		select {
		case err := <-done:
			require.NoError(t, err)
			require.NoError(t, servers[1].list(limit, 0))
			fmt.Printf("%d objects, %d events at each of two API servers, %d kills\n", count, 2*count, kills)
			return
		case <-ticks:
			leader := c.Nodes[tenant.Leader()]
			leader.Kill()
			time.Sleep(5 * time.Second)
			leader.Revive()
		}
	}
}

func write(t *testing.T, text string) string {
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
	return file
}

func startAPIServer(t *testing.T, tenant *cluster.Tenant, flags ...string) apiserver {
	key, err := cluster.Run("openssl", "genrsa", "2048")
	require.NoError(t, err)
	host, key := cluster.NewHost(), write(t, key)
	cluster.Spawn(t, append([]string{"kube-apiserver",
		"--etcd-servers", strings.Join(tenant.Endpoints, ","), "--etcd-cafile", tenant.TLS.TrustedCAFile,
		"--etcd-certfile", tenant.TLS.CertFile, "--etcd-keyfile", tenant.TLS.KeyFile, "--etcd-compaction-interval=40s",
		"--bind-address", host, "--secure-port=10443", "--cert-dir", t.TempDir(),
		"--advertise-address=192.0.2.1", "--service-cluster-ip-range=10.96.0.0/24",
		"--token-auth-file", write(t, "admin,admin,1,system:masters"), "--service-account-issuer=https://kubernetes",
		"--service-account-key-file", key, "--service-account-signing-key-file", key}, flags...)...)
	server := apiserver("https://" + host + ":10443")
	for _, path := range []string{"/readyz", "/api/v1/namespaces/default"} {
		cluster.Until(t, "the API server is ready", func() error {
			body, err := server.open(t.Context(), "GET", path, "")
			if err == nil {
				body.Close()
			}
			return err
		})
	}
	return server
}

// The controller manager exits, which fails the test, if it cannot renew its leadership for ten seconds.
func startControllers(t *testing.T, server apiserver) {
	config := write(t, fmt.Sprintf(`
clusters: [{name: it, cluster: {server: %q, insecure-skip-tls-verify: true}}]
users: [{name: it, user: {token: admin}}]
contexts: [{name: it, context: {cluster: it, user: it}}]
current-context: it`, server))
	cluster.Spawn(t, "kube-controller-manager", "--kubeconfig", config, "--secure-port=0", "--kube-api-qps=200",
		"--flex-volume-plugin-dir", t.TempDir())
}

func nameOf(i int) string { return fmt.Sprintf("object-%06d", i) }

func createListDelete(ctx context.Context, servers []apiserver, owner string, count int) error {
	each := func(act func(i int) error) error {
		var group errgroup.Group
		group.SetLimit(16)
		// However fast the machine, several kills fall into each phase.
		for i, ticks := 0, time.Tick(5*time.Millisecond); i < count && ctx.Err() == nil; i++ {
			<-ticks
			group.Go(func() error { return act(i) })
		}
		return group.Wait()
	}
	err := each(func(i int) error {
		owners := ""
		if i%10 == 0 {
			owners = fmt.Sprintf(`{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": %q}`, owner)
		}
		_, err := servers[0].call(ctx, "POST", configMaps, fmt.Sprintf(
			`{"metadata": {"name": %q, "labels": {"test": ""}, "ownerReferences": [%s]}, "data": {"it": "%0500d"}}`,
			nameOf(i), owners, i))
		return err
	})
	for _, server := range servers {
		if err == nil {
			err = server.list(ctx, count)
		}
	}
	if err != nil {
		return err
	}
	return each(func(i int) (err error) {
		if i == 0 {
			_, err = servers[0].call(ctx, "DELETE", configMaps+"/owner", "")
		} else if i%10 != 0 {
			_, err = servers[0].call(ctx, "DELETE", configMaps+"/"+nameOf(i), "")
		}
		return err
	})
}

type refusal struct {
	code int
	text string
}

func (r refusal) Error() string { return r.text }

func (s apiserver) open(ctx context.Context, method, path, body string) (io.ReadCloser, error) {
	request, err := http.NewRequestWithContext(ctx, method, string(s)+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header = http.Header{"Authorization": {"Bearer admin"}, "Content-Type": {"application/json"}}
	response, err := insecure.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode >= 300 {
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return nil, refusal{response.StatusCode, fmt.Sprintf("%s %s: %s", method, path, text)}
	}
	return response.Body, nil
}

// call repeats a request whose outcome a kill has left unknown.
func (s apiserver) call(ctx context.Context, method, path, body string) (it object, err error) {
	alreadyDone := map[string]int{"POST": http.StatusConflict, "DELETE": http.StatusNotFound}[method]
	for attempt := 0; ; attempt++ {
		answer, err := s.open(ctx, method, path, body)
		switch refused, isRefused := err.(refusal); {
		case err == nil:
			defer answer.Close()
			err = json.NewDecoder(answer).Decode(&it)
			return it, err
		case isRefused && refused.code == alreadyDone && attempt > 0:
			return it, nil
		case refused.code < http.StatusTooManyRequests || attempt == 20:
			return it, err
		}
		time.Sleep(500 * time.Millisecond)
	}
}

func (s apiserver) list(ctx context.Context, count int) error {
	for listed, next := 0, ""; ; {
		page, err := s.call(ctx, "GET", configMaps+"?labelSelector=test&limit=500&continue="+url.QueryEscape(next), "")
		if err != nil {
			return err
		}
		for _, it := range page.Items {
			if it.Metadata.Name != nameOf(listed) {
				return fmt.Errorf("%s is listed in place of %s", it.Metadata.Name, nameOf(listed))
			}
			listed++
		}
		if next = page.Metadata.Continue; len(page.Items) > 500 || next == "" && listed != count {
			return fmt.Errorf("%d of %d objects are listed, %d in the last page", listed, count, len(page.Items))
		} else if next == "" {
			return nil
		}
	}
}

// watch returns once each object was added and then deleted. It resumes a stream that ends, but never lists again.
func (s apiserver) watch(ctx context.Context, version int64, count int) error {
	seen := map[string]int{}
	for missing := 2 * count; missing > 0; time.Sleep(100 * time.Millisecond) {
		path := fmt.Sprint(configMaps, "?watch=1&labelSelector=test&resourceVersion=", version)
		stream, err := s.open(ctx, "GET", path, "")
		if err != nil {
			return fmt.Errorf("%d events are missing: %w", missing, err)
		}
		defer stream.Close()
		for events := json.NewDecoder(stream); missing > 0; missing-- {
			var event struct {
				Type   string
				Object object
			}
			if events.Decode(&event) != nil {
				break
			}
			it := event.Object.Metadata
			step := slices.Index([]string{"ADDED", "DELETED"}, event.Type)
			if step != seen[it.Name] || it.ResourceVersion <= version {
				return fmt.Errorf("%s, after version %d: %+v", s, version, event)
			}
			seen[it.Name]++
			version = it.ResourceVersion
		}
	}
	return nil
}
