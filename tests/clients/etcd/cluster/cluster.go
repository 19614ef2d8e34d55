// Package cluster runs Skerry's processes for tests in Go, and kills, pauses and partitions them. SKERRY_PROGRAM names
// the program. Linux only.
package cluster

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
)

// Below the ports that the kernel chooses, and above those of the tests in Rust.
const schedulerPort, storePort, proxyPort, statusPort, etcdPort = ":10379", ":10160", ":10161", ":10180", ":10200"

// Values for Options.TenantPorts.
const SharedPort, OwnPort = etcdPort, ":10201"

type Options struct {
	// The number of nodes. Each has a replica of every tenant.
	Size int
	// Lines for the configuration file, with dotted keys.
	Config []string
	// The nodes are only stores, which start without waiting for a majority.
	SchedulerApart bool
	// The stores reach each other through proxies, which Cut needs.
	Proxies bool
	TLS     bool
	// The ports that all nodes declare for tenants. The tenant with SharedPort is the default of the etcd port.
	TenantPorts map[string]string
}

type Cluster struct {
	Access
	Nodes []*Node
}

type Node struct {
	*Process
	host string
	// The process ids of the nodes that cannot reach this one.
	cut sync.Map
}

// Start returns once all nodes are ready.
func Start(t T, options Options) *Cluster {
	c, directory := &Cluster{}, t.TempDir()
	var schedulers []string
	for i := range options.Size {
		c.Hosts = append(c.Hosts, NewHost())
		if i == 0 || !options.SchedulerApart {
			schedulers = append(schedulers, c.Hosts[i]+schedulerPort)
		}
	}
	c.Schedulers = strings.Join(schedulers, ",")
	if options.TLS {
		c.Certs = filepath.Join(directory, "certs")
		_, err := Run(program(), "cert", "create", "--dir", c.Certs, "localhost,"+strings.Join(c.Hosts, ","))
		Check(t, err)
	}
	spawn := func(name, setting string, words ...string) *Process {
		data := filepath.Join(directory, name)
		config := slices.Concat(options.Config, []string{setting, fmt.Sprint("scheduler.replicas-max = ", options.Size),
			`storage.disk-reserve-size = "0B"`, `storage.disk-free-min = "512MiB"`})
		Check(t, os.WriteFile(data+".toml", []byte(strings.Join(config, "\n")), 0o600))
		return Spawn(t, c.command(append(words, "--data-dir", data, "--config", data+".toml"))...)
	}
	if options.SchedulerApart {
		spawn("scheduler", "", "scheduler", "--addr", c.Schedulers)
	}
	for _, host := range c.Hosts {
		node, setting := &Node{host: host}, ""
		if options.Proxies {
			listener, err := net.Listen("tcp", host+proxyPort)
			Check(t, err)
			t.Cleanup(Relay(listener, host+storePort, &node.cut))
			setting = fmt.Sprintf("server.advertise-addr = %q", host+proxyPort)
		}
		words := []string{"node", "--join", c.Schedulers, "--addr", host + schedulerPort, "--store-addr"}
		if options.SchedulerApart {
			words = []string{"server", "--scheduler-addr", c.Schedulers, "--addr"}
		}
		words = append(words, host+storePort, "--status-addr", node.StatusAddress(), "--etcd-addr", node.EtcdAddress())
		for name, port := range options.TenantPorts {
			words = append(words, "--etcd-tenant-addr", name+"="+host+port)
		}
		node.Process = spawn(host, setting, words...)
		c.Nodes = append(c.Nodes, node)
	}
	for _, node := range c.Nodes {
		node.untilReady(0)
	}
	return c
}

func program() string { return os.Getenv("SKERRY_PROGRAM") }

func (n *Node) EtcdAddress() string { return n.host + etcdPort }

func (n *Node) StatusAddress() string { return n.host + statusPort }

// Reconfigure replaces a line of the node's configuration, for its next start.
func (n *Node) Reconfigure(old, new string) {
	file := n.words[slices.Index(n.words, "--config")+1]
	text, err := os.ReadFile(file)
	Check(n.t, err)
	Check(n.t, os.WriteFile(file, []byte(strings.Replace(string(text), old, new, 1)), 0o600))
}

// Revive starts a node that was killed, and waits until it is ready.
func (n *Node) Revive() {
	if printed := len(n.Output()); n.command == nil {
		n.Start()
		n.untilReady(printed)
	}
}

func (n *Node) untilReady(printed int) {
	Until(n.t, "a node is ready", func() error {
		if !strings.Contains(n.Output()[printed:], "Ready: ") {
			return fmt.Errorf("%s has not said so", n.host)
		}
		return nil
	})
}

// Cut stalls the connections that the others make to this node's store, until Mend or their restart.
func (n *Node) Cut(others ...*Node) {
	for _, other := range others {
		if other != n && other.command != nil {
			n.cut.Store(other.Pid(), true)
		}
	}
}

func (n *Node) Mend(other *Node) {
	if other.command != nil {
		n.cut.Delete(other.Pid())
	}
}

// Isolate cuts a node's store off from the other stores, in both directions.
func (c *Cluster) Isolate(node *Node) {
	for _, other := range c.Nodes {
		node.Cut(other)
		other.Cut(node)
	}
}

// Heal ends all partitions.
func (c *Cluster) Heal() {
	for _, node := range c.Nodes {
		node.cut.Clear()
	}
}
