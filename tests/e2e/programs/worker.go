// Follows its configuration, waits for a lock and counts its runs, for test_clients.py.
package main

import (
	"context"
	"fmt"
	"time"

	kvs "kvs-client"
)

func main() {
	ctx := context.Background()
	// A stall of the machine must not fail a call or lose the lock. A frozen node must still time out.
	db, err := kvs.FromEnv(kvs.WithRetryFor(90 * time.Second))
	check(err)
	config, err := db.Mirror(ctx, "config", nil)
	check(err)
	check(db.Lock(ctx, "strong/leader", time.Minute, func(held context.Context, token int64) error {
		for stage := ""; ; time.Sleep(100 * time.Millisecond) {
			if err := config.Get("config/stage", &stage); err != nil || stage == "done" {
				return err
			}
			runs, err := kvs.Update(held, db, "strong/runs", 0, func(n int) int { return n + 1 })
			check(err)
			fmt.Println(token, runs, stage)
		}
	}))
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
