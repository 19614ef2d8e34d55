package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
)

// A version is what the only writer of a rising number knows of it.
type version struct {
	sync.Mutex
	// The highest that was acknowledged or read, and the highest that was sent.
	certain, attempted int
}

func (v *version) observe(load string, what any, found int) {
	if found < v.certain || found > v.attempted {
		say("bad", load, "%v has version %d instead of %d to %d", what, found, v.certain, v.attempted)
	}
	v.certain = found
}

// objects are a fixed number of values that do not compress. The first `changing` ones are overwritten in turn, and all
// are read at random, each `rate` times a second.
type objects struct {
	name                        string
	count, changing, size, rate int
	put                         func(ctx context.Context, i int, content []byte) error
	// Returns no error for an object that is missing.
	get func(ctx context.Context, i int) ([]byte, error)
}

func (o objects) content(i, version int) []byte {
	content := make([]byte, o.size)
	binary.BigEndian.PutUint64(content, uint64(version)<<32|uint64(i))
	rand.NewChaCha8([32]byte(content)).Read(content[8:])
	return content
}

func (o objects) each(load string, operation func(context.Context, int) error) {
	const workers = 8
	var all sync.WaitGroup
	for worker := range workers {
		all.Go(func() {
			for i := worker; i < o.count; i += workers {
				insist(load, func(ctx context.Context) error { return operation(ctx, i) })
			}
		})
	}
	all.Wait()
}

func (o objects) create() load {
	versions := make([]version, o.count)
	var turns, writes atomic.Int64
	write := func(ctx context.Context, i int) error {
		v := &versions[i]
		v.Lock()
		defer v.Unlock()
		v.attempted++
		err := o.put(ctx, i, o.content(i, v.attempted))
		if err == nil {
			v.certain = v.attempted
			writes.Add(1)
		}
		return err
	}
	read := func(ctx context.Context, i int) error {
		v := &versions[i]
		v.Lock()
		defer v.Unlock()
		found, err := o.get(ctx, i)
		if err != nil {
			return err
		}
		if len(found) == o.size {
			v.observe(o.name, fmt.Sprint("object ", i), int(binary.BigEndian.Uint32(found)))
		}
		if !bytes.Equal(found, o.content(i, v.certain)) {
			say("bad", o.name, "object %d has %d bytes that were never written", i, len(found))
		}
		return nil
	}
	o.each(o.name, write)
	return func(running context.Context) string {
		pace(running, o.name, 2, o.rate, func(_ int, rng *rand.Rand) {
			// A lost write must be noticed before it is overwritten.
			next := int(turns.Add(1)) % o.changing
			attempt(reads, func(ctx context.Context) error { return read(ctx, next) })
			attempt(o.name, func(ctx context.Context) error { return write(ctx, next) })
			attempt(reads, func(ctx context.Context) error { return read(ctx, rng.IntN(o.count)) })
		})
		o.each(reads, read)
		return fmt.Sprintf("after %d writes, all %d objects are as acknowledged", writes.Load(), o.count)
	}
}

// bulk is nearly all of the cluster's data. An object is one transaction of eight values.
func bulk(db database, mebibytes int) load {
	const values, size = 8, 16 << 10
	keys := func(i int) (keys []string) {
		for part := range values {
			keys = append(keys, fmt.Sprintf("bulk/%06d/%d", i, part))
		}
		return keys
	}
	put := func(ctx context.Context, i int, content []byte) error {
		_, _, err := db.update(ctx, i%pessimistic, nil, func(pairs map[string]string) map[string]string {
			for part, key := range keys(i) {
				pairs[key] = string(content[part*size:][:size])
			}
			return pairs
		})
		return err
	}
	get := func(ctx context.Context, i int) (content []byte, err error) {
		_, _, err = db.update(ctx, 0, keys(i), func(found map[string]string) map[string]string {
			for _, key := range keys(i) {
				content = append(content, found[key]...)
			}
			return nil
		})
		return content, err
	}
	count := mebibytes << 20 / (values * size)
	return objects{"bulk", count, count / 16, values * size, 2, put, get}.create()
}

// files replaces files in a mounted JuiceFS, by a rename from another directory.
func files(mount string) load {
	path := func(i int) string { return fmt.Sprint(mount, "/", i%8, "/", i) }
	put := func(_ context.Context, i int, content []byte) error {
		unfinished := fmt.Sprint(mount, "/new-", i)
		// JuiceFS commits a file when it is closed.
		if err := errors.Join(os.MkdirAll(filepath.Dir(path(i)), 0o700), os.WriteFile(unfinished, content, 0o600)); err != nil {
			return err
		}
		return os.Rename(unfinished, path(i))
	}
	get := func(_ context.Context, i int) ([]byte, error) {
		content, err := os.ReadFile(path(i))
		if os.IsNotExist(err) {
			return nil, nil
		}
		return content, err
	}
	return objects{"juicefs", 100, 100, 10 << 10, 1, put, get}.create()
}

// configMaps reads by lists, which the API server answers from the cache that its watch of the tenant fills.
func configMaps(server string) load {
	client := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
	call := func(ctx context.Context, method, path, body string, answer any) error {
		url := server + "/api/v1/namespaces/default/configmaps" + path
		request, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
		must(err)
		request.Header = http.Header{"Authorization": {"Bearer admin"}, "Content-Type": {"application/apply-patch+yaml"}}
		response, err := client.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		text, err := io.ReadAll(response.Body)
		if err != nil || response.StatusCode >= 300 {
			return errors.Join(err, errors.New(string(text)))
		}
		return json.Unmarshal(text, answer)
	}
	put := func(ctx context.Context, i int, content []byte) error {
		body := fmt.Sprintf(`{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "object-%d"},
			"binaryData": {"it": %q}}`, i, base64.StdEncoding.EncodeToString(content))
		return call(ctx, "PATCH", fmt.Sprint("/object-", i, "?fieldManager=drill"), body, &struct{}{})
	}
	get := func(ctx context.Context, i int) ([]byte, error) {
		var list struct {
			Items []struct{ BinaryData struct{ It []byte } }
		}
		err := call(ctx, "GET", fmt.Sprint("?fieldSelector=metadata.name=object-", i), "", &list)
		if len(list.Items) == 0 {
			return nil, err
		}
		return list.Items[0].BinaryData.It, err
	}
	return objects{"kubernetes", 200, 200, 1 << 10, 2, put, get}.create()
}
