package cluster

import (
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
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
	var group sync.WaitGroup
	defer group.Wait()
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
	group.Go(func() { oneWay(in, out) })
	group.Go(func() { oneWay(out, in) })
	<-ctx.Done()
}

// remoteSocket returns the name in /proc of a local connection's other end, or nothing if that is closed. It asks
// sock_diag(7), because reading /proc/net/tcp can stall a healthy connection for longer than an election timeout.
func remoteSocket(conn net.Conn) string {
	const byFamily, inodeOffset = 20, 84
	from, to := conn.RemoteAddr().(*net.TCPAddr), conn.LocalAddr().(*net.TCPAddr)
	request := struct {
		Header           syscall.NlMsghdr
		Family, Protocol uint8
		_                [6]byte
		Ports            [4]byte
		From, To         [16]byte
		_                uint32
		Cookie           int64
	}{Family: syscall.AF_INET, Protocol: syscall.IPPROTO_TCP, Cookie: -1}
	request.Header = syscall.NlMsghdr{Len: uint32(binary.Size(request)), Type: byFamily, Flags: syscall.NLM_F_REQUEST}
	binary.BigEndian.PutUint32(request.Ports[:], uint32(from.Port<<16|to.Port))
	copy(request.From[:], from.IP.To4())
	copy(request.To[:], to.IP.To4())
	fd, _ := syscall.Socket(syscall.AF_NETLINK, syscall.SOCK_DGRAM|syscall.SOCK_CLOEXEC, syscall.NETLINK_INET_DIAG)
	kernel, answer := os.NewFile(uintptr(fd), "sock_diag"), make([]byte, 1024)
	defer kernel.Close()
	if err := binary.Write(kernel, binary.NativeEndian, request); err != nil {
		panic(err)
	}
	if kernel.Read(answer); binary.NativeEndian.Uint16(answer[4:]) != byFamily {
		return ""
	}
	return fmt.Sprintf("socket:[%d]", binary.NativeEndian.Uint32(answer[inodeOffset:]))
}

func hasOpen(pid int, name string) bool {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	return slices.ContainsFunc(files, func(file string) bool {
		link, err := os.Readlink(file)
		return err == nil && link == name
	})
}
