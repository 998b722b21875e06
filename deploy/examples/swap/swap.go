package main

import (
	"context"
	"fmt"

	kvs "kvs-client"
)

func main() {
	ctx := context.Background()
	db, err := kvs.FromEnv() // reads KVS_URL, KVS_CA and KVS_TOKEN
	check(err)
	var stage string
	entry, err := db.Read(ctx, "strong/stage", &stage)
	check(err)
	swap, err := db.CAS(ctx, "strong/stage", entry.Version, "blue", 0)
	check(err)
	if swap.Swapped {
		fmt.Println("swapped: true")
	} else {
		fmt.Println("current value:", string(swap.Value))
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
