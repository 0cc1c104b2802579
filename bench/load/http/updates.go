package main

import (
	"fmt"
	"log"
	"math/rand/v2"
	"strconv"
	"time"
)

const (
	loginSeconds = 60
	accounts     = 1000
)

// repeat returns the task that times an operation until the measurement ends.
func repeat(operation func(turn int)) task {
	return func() (times []time.Duration) {
		for began := time.Now(); time.Since(began) < *length; {
			sent := time.Now()
			operation(len(times))
			times = append(times, time.Since(sent))
		}
		return times
	}
}

// prepareLogins puts new keys that expire. In etcd, each needs its own lease.
func prepareLogins(number int) task {
	c, value := connect(number), fmt.Appendf(nil, "%0256d", number)
	return repeat(func(turn int) {
		key := fmt.Sprintf("%s-login-%d-%d", sharedKey, number, turn)
		if *target != "etcd" {
			c.call("PUT", fmt.Sprintf("/api/txn/%s?keyspace=DEFAULT&ttl=%d", key, loginSeconds), "", value)
			return
		}
		var lease struct{ ID string }
		c.post("/v3/lease/grant", object{"TTL": loginSeconds}, &lease)
		c.etcd("put", object{"key": []byte(key), "value": value, "lease": lease.ID})
	})
}

// prepareTransfers moves one unit between two random accounts, which begin at 0.
func prepareTransfers(number int) task {
	c := connect(number)
	return repeat(func(int) {
		first := rand.N(accounts)
		from := fmt.Sprintf("%s-account-%d", sharedKey, first)
		to := fmt.Sprintf("%s-account-%d", sharedKey, (first+1+rand.N(accounts-1))%accounts)
		if *target == "etcd" {
			for !c.transferInEtcd([2][]byte{[]byte(from), []byte(to)}) {
			}
			return
		}
		var response struct{ Sums []int64 }
		adds := []object{{"key": from, "by": -1, "min": -1 << 40}, {"key": to, "by": 1}}
		if c.post("/api/txn?keyspace=DEFAULT", object{"add": adds}, &response); len(response.Sums) != 2 {
			log.Fatalf("a transfer has the sums %v", response.Sums)
		}
	})
}

// transferInEtcd reads both accounts in one request, and writes them unless they have changed.
func (c *client) transferInEtcd(keys [2][]byte) bool {
	var read struct {
		Responses []struct {
			Range struct {
				Kvs []struct {
					Value    []byte
					Revision int64 `json:"mod_revision,string"`
				}
			} `json:"response_range"`
		}
	}
	gets := []object{{"request_range": object{"key": keys[0]}}, {"request_range": object{"key": keys[1]}}}
	c.post("/v3/kv/txn", object{"success": gets}, &read)
	var compares, puts []object
	for i, key := range keys {
		balance, revision := 0, int64(0)
		if found := read.Responses[i].Range.Kvs; len(found) == 1 {
			balance, revision = must(strconv.Atoi(string(found[0].Value))), found[0].Revision
		}
		compares = append(compares, object{"key": key, "target": "MOD", "mod_revision": revision})
		puts = append(puts, object{"request_put": object{"key": key, "value": fmt.Append(nil, balance+2*i-1)}})
	}
	return c.etcd("txn", object{"compare": compares, "success": puts}).Succeeded
}
