package main

import (
	"context"
	"fmt"
	"time"

	"github.com/tikv/client-go/v2/txnkv"
)

// forever commits transactions until the process is killed, and prints the result of each. The client itself panics
// if a timestamp goes back.
func forever(client *txnkv.Client) {
	for number := 0; ; number++ {
		txn, err := client.Begin()
		if err == nil {
			must(txn.Set(fmt.Appendf(nil, "go-%d", number), []byte("there")))
			err = txn.Commit(context.Background())
		}
		if err == nil {
			fmt.Println("result: ok")
		} else {
			fmt.Println("result:", err)
		}
		time.Sleep(10 * time.Millisecond)
	}
}
