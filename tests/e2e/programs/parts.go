// Uses one part of the Go client for test_clients.py.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/signal"
	"reflect"
	"sort"
	"strings"
	"syscall"
	"time"

	kvs "kvs-client"
)

var ctx = context.Background()

func main() {
	// A stall of the machine must not look like the failure of a node.
	db, err := kvs.FromEnv(kvs.WithTimeout(time.Minute), kvs.WithRetryFor(time.Minute))
	check(err)
	switch key := os.Args[2]; os.Args[1] {
	case "values":
		object := map[string][]int{"n": {1}}
		values := []any{"grün\n\u2028", "", []byte("hi"), []byte{255}, object, strings.Repeat("x", 100_000)}
		for number, value := range values {
			roundTrip(db, fmt.Sprint(key, "/", number), value)
		}
		if kvs.Code(db.Get(ctx, key, new(string))) != "key_not_found" {
			panic(key)
		}
		check(db.Delete(ctx, key+"/0"))
		check(db.Delete(ctx, key+"/0"))
		if all, _ := db.List(ctx, key); len(all) != 5 || string(all[key+"/2"]) != "hi" {
			panic(all)
		}
	case "txn":
		outcome, err := db.Txn(ctx, json.RawMessage(key))
		check(err)
		fmt.Println(outcome.Succeeded)
	case "count":
		all, err := db.List(ctx, key)
		check(err)
		fmt.Println(len(all))
		some, err := db.ListWith(ctx, key, kvs.ListOptions{Limit: 1001})
		check(err)
		fmt.Println(len(some))
	case "append":
		_, err = kvs.Update(ctx, db, key, 0, func(text string) string { return text + "x" })
	case "add":
		type partial struct{ N int }
		if _, err := kvs.Update(ctx, db, key, 0, func(old partial) partial { return old }); err == nil {
			panic("fields were dropped")
		}
		type untagged struct{ N, Text, Number json.RawMessage }
		if _, err := kvs.Update(ctx, db, key, 0, func(old untagged) untagged { return old }); err == nil {
			panic("fields were renamed")
		}
		add := func(old map[string]any) map[string]any {
			old["n"] = old["n"].(float64) + 1
			return old
		}
		if _, err := kvs.Update(ctx, db, key, 0, add); err != nil {
			fmt.Println("refused")
		}
	case "hold":
		ctx, _ = signal.NotifyContext(ctx, syscall.SIGTERM)
		err = db.Lock(ctx, key, 15*time.Second, func(held context.Context, token int64) error {
			fmt.Println(token)
			<-held.Done()
			return nil
		})
	case "follow":
		var mirror *kvs.Mirror
		for mirror, err = db.Mirror(ctx, key, printKeys); err == nil; _, err = mirror.All() {
			time.Sleep(50 * time.Millisecond)
		}
	}
	check(err)
	fmt.Println("ok")
}

func roundTrip(db *kvs.Client, key string, value any) {
	_, err := db.Put(ctx, key, value, 10*time.Minute)
	check(err)
	mirror, err := db.Mirror(ctx, key, nil)
	check(err)
	read, mirrored := reflect.New(reflect.TypeOf(value)), reflect.New(reflect.TypeOf(value))
	check(db.Get(ctx, key, read.Interface()))
	check(mirror.Get(key, mirrored.Interface()))
	if !reflect.DeepEqual([]any{read.Elem().Interface(), mirrored.Elem().Interface()}, []any{value, value}) {
		panic(key)
	}
}

func printKeys(mirror *kvs.Mirror) {
	all, _ := mirror.All()
	var keys []string
	for key := range all {
		keys = append(keys, key)
	}
	sort.Strings(keys)
	fmt.Println(strings.Join(keys, " "))
	if _, isBad := all["app/bad"]; isBad {
		panic("a bad value")
	}
}

func check(err error) {
	if err == context.Canceled {
		err = &kvs.Error{Code: "cancelled"}
	}
	if code := kvs.Code(err); code != "" {
		fmt.Println(code)
		os.Exit(0)
	} else if err != nil {
		panic(err)
	}
}
