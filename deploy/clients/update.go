// Safely updates a JSON value in kvs while other clients are updating it too.
// With `queue=true` they take turns, instead of all retrying at once.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strconv"
)

func update(url string, change func(value interface{}) interface{}) error {
	for {
		old, err := http.Get(url)
		if err != nil {
			return err
		}
		var value interface{} // nil if the key does not exist
		name, tag := "If-None-Match", "*"
		if old.StatusCode == 200 {
			name, tag = "If-Match", old.Header.Get("ETag")
			err = json.NewDecoder(old.Body).Decode(&value)
		} else if old.StatusCode != 404 {
			err = fmt.Errorf("%s: %s", url, old.Status)
		}
		old.Body.Close()
		if err != nil {
			return err
		}
		body, _ := json.Marshal(change(value))
		put, _ := http.NewRequest("PUT", url+"?queue=true", bytes.NewReader(body))
		put.Header.Set("Content-Type", "application/json")
		put.Header.Set(name, tag)
		done, err := http.DefaultClient.Do(put)
		if err != nil {
			return err
		}
		done.Body.Close()
		if done.StatusCode < 300 {
			return nil
		} else if done.StatusCode != 412 { // 412: another client wrote first
			return fmt.Errorf("%s: %s", url, done.Status)
		}
	}
}

func main() { // go run update.go app/hits 10
	times, _ := strconv.Atoi(os.Args[2])
	for n := 0; n < times; n++ {
		err := update(os.Getenv("KVS_URL")+"/kv/"+os.Args[1], func(hits interface{}) interface{} {
			count, _ := hits.(float64)
			return count + 1
		})
		if err != nil {
			panic(err)
		}
	}
}
