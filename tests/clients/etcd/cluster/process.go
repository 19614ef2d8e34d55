package cluster

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"syscall"
	"time"
)

// Patience is how long anything may take on a busy machine.
const Patience = 2 * time.Minute

// T is the part of testing.TB that etcd's examples and the benchmark can provide too.
type T interface {
	Cleanup(func())
	Failed() bool
	Errorf(string, ...any)
	Fatalf(string, ...any)
	Logf(string, ...any)
	TempDir() string
}

// Check ends the test if there is an error.
func Check(t T, err error) {
	if err != nil {
		t.Fatalf("%v", err)
	}
}

// Until repeats attempt until it succeeds.
func Until(t T, what string, attempt func() error) {
	start := time.Now()
	for err := attempt(); err != nil; err = attempt() {
		if time.Since(start) > Patience {
			t.Fatalf("waiting until %s: %v", what, err)
		}
		time.Sleep(20*time.Millisecond + min(time.Since(start)/10, time.Second))
	}
}

// NewHost returns one of 16 million loopback addresses, so that ports can be fixed, and stay free during a restart.
func NewHost() string {
	return fmt.Sprintf("127.%d.%d.%d", 1+rand.N(254), rand.N(256), 1+rand.N(254))
}

// Run returns the standard output of a command. An error includes all that the command has printed.
func Run(words ...string) (string, error) {
	output, err := exec.Command(words[0], words[1:]...).Output()
	if exit, ok := err.(*exec.ExitError); ok {
		err = fmt.Errorf("%v: %w\n%s%s", words, err, output, exit.Stderr)
	}
	return string(output), err
}

// A Process is a server that can be killed and started again. It fails the test if it ends by itself.
type Process struct {
	t       T
	words   []string
	log     *os.File
	command *exec.Cmd
}

// Spawn starts a process, which ends with the test. A failed test shows the end of its output.
func Spawn(t T, words ...string) *Process {
	log, err := os.CreateTemp(t.TempDir(), "log")
	Check(t, err)
	p := &Process{t: t, words: words, log: log}
	t.Cleanup(func() {
		p.Kill()
		if output := p.Output(); t.Failed() {
			t.Logf("%v has printed:\n%s", words, output[max(0, len(output)-3000):])
		}
		log.Close()
	})
	p.Start()
	return p
}

// Start does nothing if the process runs.
func (p *Process) Start() {
	if p.command != nil {
		return
	}
	command := exec.Command(p.words[0], p.words[1:]...)
	command.Stdout, command.Stderr = p.log, p.log
	// A test that panics or times out runs no cleanup.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	Check(p.t, command.Start())
	p.command = command
}

// Kill does nothing unless the process runs.
func (p *Process) Kill() {
	if p.command == nil {
		return
	}
	p.Signal(syscall.SIGKILL)
	p.command.Wait()
	if state := p.command.ProcessState; state.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
		p.t.Errorf("%v has ended by itself: %v", p.words, state)
	}
	p.command = nil
}

// Stop ends the process as an operator would.
func (p *Process) Stop() error {
	p.Signal(syscall.SIGTERM)
	defer func() { p.command = nil }()
	return p.command.Wait()
}

func (p *Process) Signal(signal syscall.Signal) { p.command.Process.Signal(signal) }

func (p *Process) Pid() int { return p.command.Process.Pid }

// Output returns what all runs of the process have printed.
func (p *Process) Output() string {
	output, _ := os.ReadFile(p.log.Name())
	return string(output)
}
