// Package etcd runs others' tests and programs on Skerry's etcd port. `run` prepares and starts each test.
package etcd

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"skerry/tests/etcd/cluster"
)

// Kubernetes' tests of its storage layer, each on new tenants of one cluster.
func TestStorage(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Size: 3})
	c.Create(t, "first")
	access, err := json.Marshal(c.Access)
	require.NoError(t, err)
	runSuite(t, "storage", "SKERRY_ACCESS="+string(access))
}

// etcd's tests of its client and its gRPC API, each on a new cluster.
func TestIntegration(t *testing.T) { runSuite(t, "integration") }

// An exception is a line of NAME.tsv, which explains its columns.
type exception struct{ subtests, failure string }

func readExceptions(t *testing.T, suite string) map[string]exception {
	text, err := os.ReadFile(suite + ".tsv")
	require.NoError(t, err)
	exceptions := map[string]exception{}
	for line := range strings.Lines(string(text)) {
		columns := strings.Split(strings.TrimSpace(line)+"\t\t", "\t")
		if columns[0] == "" || line[0] == '#' || strings.HasSuffix(columns[0], ".go") {
			continue
		}
		require.NotEmpty(t, columns[1], "%s needs a reason", columns[0])
		name, subtests, _ := strings.Cut(columns[0], "/")
		exceptions[name] = exception{subtests, columns[2]}
	}
	return exceptions
}

// runSuite runs each test of each compiled package in a process of its own, since etcd's change global state.
func runSuite(t *testing.T, suite string, environment ...string) {
	exceptions, outcomes, mutex := readExceptions(t, suite), map[string]int{}, sync.Mutex{}
	t.Cleanup(func() {
		require.NotEmpty(t, outcomes, "no test was found")
		for outcome, count := range outcomes {
			fmt.Printf("%s: %d %s\n", suite, count, outcome)
		}
	})
	visit := func(program string, entry fs.DirEntry, err error) error {
		if err != nil || entry.Name() != "suite.test" {
			return err
		}
		names, err := cluster.Run(program, "-test.list", "^(Test|Example)")
		for _, test := range strings.Fields(names) {
			name := filepath.Base(filepath.Dir(program)) + "." + test
			listed, isListed := exceptions[name]
			delete(exceptions, name)
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				outcome := "listed, and not run"
				if !isListed || listed != (exception{}) {
					outcome = runTest(t, program, test, listed, environment)
				}
				mutex.Lock()
				defer mutex.Unlock()
				outcomes[outcome]++
			})
		}
		return err
	}
	require.NoError(t, filepath.WalkDir(filepath.Join(os.Getenv("SUITES"), suite), visit))
	require.Empty(t, exceptions, "these listed tests do not exist")
}

func runTest(t *testing.T, program, test string, listed exception, environment []string) (outcome string) {
	command := exec.Command(program, "-test.v", "-test.timeout=5m", "-test.run=^"+test+"$")
	if listed.subtests != "" {
		command.Args = append(command.Args, "-test.skip="+test+"/"+listed.subtests)
	}
	command.Dir = filepath.Dir(program)
	command.Env = append(append(os.Environ(), environment...), "TMPDIR="+t.TempDir())
	bytes, err := command.CombinedOutput()
	output, log := string(bytes), filepath.Join(command.Dir, test+".log")
	require.NoError(t, os.WriteFile(log, bytes, 0o644))
	// A test that skips itself, or a part, has not passed.
	passed := err == nil && strings.Contains(output, "--- PASS: "+test+" ") && !strings.Contains(output, "--- SKIP")
	switch {
	case listed.failure != "" && regexp.MustCompile(listed.failure).MatchString(output):
		return "listed, and run up to what they need"
	case listed.failure != "":
		t.Errorf("it is listed as ending with %q; see %s", listed.failure, log)
	case !passed:
		t.Errorf("it has neither passed nor is it listed; the end of %s:\n%s", log, output[max(0, len(output)-20_000):])
	case listed.subtests != "":
		return "passed but for listed subtests"
	case strings.Contains(output, cluster.Used):
		return "passed on Skerry"
	default:
		return "passed without a server"
	}
	return "failed"
}
