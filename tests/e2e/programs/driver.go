// Makes the calls of test_table.py with the Go client. driver.py describes the protocol.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"

	kvs "kvs-client"
)

type object = map[string]any

type request struct {
	ID                            int
	Client, URL, Call, Key, Value string
	Expected                      kvs.Version
	Txn                           json.RawMessage
}

func run(ctx context.Context, db *kvs.Client, r request) (any, error) {
	switch r.Call {
	case "read":
		var value string
		version, err := db.Read(ctx, r.Key, &value)
		if version.UUID == "" {
			return nil, err
		}
		return object{"value": value, "version": version}, err
	case "list":
		all, err := db.List(ctx, r.Key)
		texts := object{}
		for key, value := range all {
			texts[key] = string(value)
		}
		return texts, err
	case "put":
		return nil, db.Put(ctx, r.Key, r.Value, 0)
	case "delete":
		return nil, db.Delete(ctx, r.Key)
	case "cas":
		swap, err := db.CAS(ctx, r.Key, r.Expected, r.Value, 0)
		result := object{"swapped": swap.Swapped, "version": nil, "value": nil}
		if swap.Version.UUID != "" {
			result["version"] = swap.Version
		}
		if swap.Value != nil {
			result["value"] = string(swap.Value)
		}
		return result, err
	case "update":
		return kvs.Update(ctx, db, r.Key, func(old string) string { return old + r.Value })
	}
	outcome, err := db.Txn(ctx, r.Txn)
	return outcome.Succeeded, err
}

func answer(db *kvs.Client, r request) {
	result, err := run(context.Background(), db, r)
	outcome := object{"id": r.ID, "result": result}
	if code := kvs.Code(err); code != "" {
		outcome = object{"id": r.ID, "error": code}
	} else if err != nil {
		panic(err)
	}
	line, _ := json.Marshal(outcome)
	fmt.Println(string(line))
}

func main() {
	clients := map[string]*kvs.Client{}
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var r request
		err := input.Decode(&r)
		if err == nil && clients[r.Client] == nil {
			clients[r.Client], err = kvs.New(r.URL, "", "")
		}
		if err != nil {
			panic(err)
		}
		go answer(clients[r.Client], r)
	}
}
