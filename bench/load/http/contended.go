package main

import (
	"encoding/json"
	"fmt"
	"log"
	"sync"
	"sync/atomic"
	"time"
)

const (
	holdTime    = 5 * time.Millisecond
	lockSeconds = 30
)

var (
	// The one key that all clients use.
	sharedKey = fmt.Sprintf("shared%x", time.Now().UnixNano())
	sums      sync.Map
	isLocked  atomic.Bool
)

func (c *client) post(path string, request object, response any) {
	body, _ := c.call("POST", path, "", must(json.Marshal(request)))
	must(0, json.Unmarshal(body, response))
}

// prepareCounter increments one counter. etcd has no such call, but each put raises its key's version.
func prepareCounter(number int) task {
	c := connect(number)
	increment := func() {
		var response struct {
			Sum    int64
			PrevKv struct {
				Version int64 `json:",string"`
			} `json:"prev_kv"`
		}
		if *target == "etcd" {
			c.post("/v3/kv/put", object{"key": []byte(sharedKey), "prev_kv": true}, &response)
			response.Sum = response.PrevKv.Version + 1
		} else {
			c.post("/api/kv?keyspace=DEFAULT", object{"key": sharedKey, "add": 1}, &response)
		}
		if _, isRepeated := sums.LoadOrStore(response.Sum, nil); isRepeated {
			log.Fatalf("the sum %d was returned twice", response.Sum)
		}
	}
	increment()
	return func() (times []time.Duration) {
		for began := time.Now(); time.Since(began) < *length; {
			sent := time.Now()
			increment()
			times = append(times, time.Since(sent))
		}
		return times
	}
}

// locker returns a function that waits for the lock, and returns another that releases it.
func locker(number int) func() func() {
	c := connect(number)
	if *target == "etcd" {
		var lease struct{ ID string }
		c.post("/v3/lease/grant", object{"TTL": int((*length + overtimeMax).Seconds())}, &lease)
		return func() func() {
			var held struct{ Key []byte }
			c.post("/v3/lock/lock", object{"name": []byte(sharedKey), "lease": lease.ID}, &held)
			return func() { c.post("/v3/lock/unlock", object{"key": held.Key}, &object{}) }
		}
	}
	path := "/api/lock/" + sharedKey + "?keyspace=DEFAULT"
	return func() func() {
		var held struct{ Token string }
		c.post(path, object{"owner": fmt.Sprint(number), "ttl": lockSeconds, "wait": lockSeconds}, &held)
		return func() { c.call("DELETE", path+"&token="+held.Token, "", nil) }
	}
}

// prepareContender takes one lock again and again. Its task returns how long it has waited each time.
func prepareContender(number int) task {
	acquire := locker(number)
	return func() (waits []time.Duration) {
		for began := time.Now(); time.Since(began) < *length; {
			sent := time.Now()
			release := acquire()
			waits = append(waits, time.Since(sent))
			if isLocked.Swap(true) {
				log.Fatal("two clients hold the lock")
			}
			time.Sleep(holdTime)
			isLocked.Store(false)
			release()
		}
		return waits
	}
}
