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
	db, err := kvs.FromEnv()
	check(err)
	config, err := db.Mirror(ctx, "config", nil)
	check(err)
	check(db.Lock(ctx, "strong/leader", 15*time.Second, func(held context.Context, token int64) error {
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
