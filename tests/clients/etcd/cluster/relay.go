package cluster

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
)

// Relay copies bytes between the listener's connections and target. It holds back those of the processes whose ids
// are keys of cut, so that they arrive late, as after a broken cable.
func Relay(listener net.Listener, target string, cut *sync.Map) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var group sync.WaitGroup
	group.Go(func() {
		for {
			in, err := listener.Accept()
			if err != nil {
				return
			}
			group.Go(func() { carry(ctx, in, target, cut) })
		}
	})
	return func() {
		listener.Close()
		cancel()
		group.Wait()
	}
}

func carry(ctx context.Context, in net.Conn, target string, cut *sync.Map) {
	defer in.Close()
	out, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer out.Close()
	ctx, cancel := context.WithCancel(ctx)
	socket := sync.OnceValue(func() string { return remoteSocket(in) })
	oneWay := func(from, to net.Conn) {
		defer cancel()
		owns := map[any]bool{}
		isCut := func() bool {
			for pid := range cut.Range {
				if _, known := owns[pid]; !known {
					owns[pid] = hasOpen(pid.(int), socket())
				}
				if owns[pid] {
					return true
				}
			}
			return false
		}
		for piece := make([]byte, 64<<10); ; {
			count, err := from.Read(piece)
			for ctx.Err() == nil && isCut() {
				time.Sleep(10 * time.Millisecond)
			}
			if err != nil || ctx.Err() != nil {
				return
			}
			if _, err := to.Write(piece[:count]); err != nil {
				return
			}
		}
	}
	go oneWay(in, out)
	go oneWay(out, in)
	<-ctx.Done()
}

// remoteSocket returns the name in /proc of a local connection's other end, or nothing if that is closed.
func remoteSocket(conn net.Conn) string {
	hex := func(address net.Addr) string {
		ip := address.(*net.TCPAddr).IP.To4()
		return fmt.Sprintf("%X:%04X", []byte{ip[3], ip[2], ip[1], ip[0]}, address.(*net.TCPAddr).Port)
	}
	ends := hex(conn.RemoteAddr()) + " " + hex(conn.LocalAddr())
	// The kernel may skip a line while other sockets close.
	for range 3 {
		table, _ := os.ReadFile("/proc/net/tcp")
		for line := range strings.Lines(string(table)) {
			if strings.Contains(line, ends) {
				return "socket:[" + strings.Fields(line)[9] + "]"
			}
		}
	}
	return ""
}

func hasOpen(pid int, name string) bool {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	return slices.ContainsFunc(files, func(file string) bool {
		link, err := os.Readlink(file)
		return err == nil && link == name
	})
}
