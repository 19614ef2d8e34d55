// Scans the transactional keys from "a" to "z" in both directions, and prints those with the value "marked".
package main

import (
	"context"
	"fmt"
	"os"
	"slices"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
)

func main() {
	logger, properties, err := log.InitLoggerWithWriteSyncer(&log.Config{Level: "error"}, os.Stderr, os.Stderr)
	check(err)
	log.ReplaceGlobals(logger, properties)

	client, err := txnkv.NewClient(os.Args[1:])
	check(err)
	defer client.Close()
	now, err := client.GetTimestamp(context.Background())
	check(err)

	backward := marked(client.GetSnapshot(now).IterReverse([]byte("z"), []byte("a")))
	forward := marked(client.GetSnapshot(now).Iter([]byte("a"), []byte("z")))
	slices.Reverse(backward)
	if !slices.Equal(forward, backward) {
		panic(fmt.Sprint("the directions differ: ", forward, backward))
	}
	for _, key := range forward {
		fmt.Println(key)
	}
}

func marked(pairs tikv.Iterator, err error) (keys []string) {
	check(err)
	defer pairs.Close()
	for ; pairs.Valid(); check(pairs.Next()) {
		if string(pairs.Value()) == "marked" {
			keys = append(keys, string(pairs.Key()))
		}
	}
	return keys
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
