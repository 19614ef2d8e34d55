package main

import (
	"slices"

	"github.com/tikv/client-go/v2/config"
	"google.golang.org/grpc/resolver"
)

// unreachable leads this process to a closed port instead of these addresses.
type unreachable []string

// forwardAround cuts the client off from some servers, and lets it ask the others to forward its calls.
func forwardAround(addresses []string) {
	resolver.Register(unreachable(addresses))
	config.UpdateGlobal(func(all *config.Config) { all.EnableForwarding = true })
}

func (it unreachable) Build(target resolver.Target, to resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	address := target.Endpoint()
	if slices.Contains(it, address) {
		address = "127.0.0.1:1"
	}
	return it, to.UpdateState(resolver.State{Addresses: []resolver.Address{{Addr: address}}})
}

func (unreachable) Scheme() string                        { return "passthrough" }
func (unreachable) ResolveNow(resolver.ResolveNowOptions) {}
func (unreachable) Close()                                {}
