// Loads the HTTP API of StrataKV, or the JSON gateway of etcd.
//
// It prints "ready" after its preparation, and then its result as JSON. It keeps its connections
// until its input closes. An error or an incorrect response ends it.
package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	keysPerClient = 16
	// How much longer than its measurement a run may take.
	overtimeMax = 2 * time.Minute
)

var (
	target    = flag.String("target", "txn", "kv, txn or etcd")
	kind      = flag.String("kind", "get", "get, put, cas, watch, idle, add, lock, login or transfer")
	endpoints = flag.String("endpoints", "", "HOST:PORT,...")
	clients   = flag.Int("clients", 64, "number of connections")
	length    = flag.Duration("time", 3*time.Second, "length of the measurement")
	interval  = flag.Duration("interval", 100*time.Millisecond, "time between watched commits")
)

type object = map[string]any

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// A client has one connection.
type client struct {
	http.Client
	url string
}

// connect picks an endpoint in turn. Number -1 is the last.
func connect(number int) *client {
	all := strings.Split(*endpoints, ",")
	return &client{http.Client{Transport: &http.Transport{}}, "http://" + all[(number+len(all))%len(all)]}
}

func (c *client) open(method, path, ifMatch string, body []byte) *http.Response {
	request := must(http.NewRequest(method, c.url+path, bytes.NewReader(body)))
	if ifMatch != "" {
		request.Header.Set("If-Match", ifMatch)
	}
	response := must(c.Do(request))
	if response.StatusCode >= 300 {
		log.Fatalf("%s %s: %s %s", method, path, response.Status, must(io.ReadAll(response.Body)))
	}
	return response
}

// call returns the response's body and ETag.
func (c *client) call(method, path, ifMatch string, body []byte) ([]byte, string) {
	response := c.open(method, path, ifMatch, body)
	defer response.Body.Close()
	return must(io.ReadAll(response.Body)), response.Header.Get("ETag")
}

type etcdResponse struct {
	Header    struct{ Revision string }
	Kvs       []struct{ Value []byte }
	Succeeded bool
}

func (c *client) etcd(method string, request object) (response etcdResponse) {
	body, _ := c.call("POST", "/v3/kv/"+method, "", must(json.Marshal(request)))
	must(0, json.Unmarshal(body, &response))
	return response
}

// An item is a key that only one client writes.
type item struct{ key, value, version string }

func (it *item) path() string {
	return "/api/" + *target + "/" + it.key + "?keyspace=DEFAULT"
}

func (c *client) get(it *item) {
	var value []byte
	if *target != "etcd" {
		value, _ = c.call("GET", it.path(), "", nil)
	} else if found := c.etcd("range", object{"key": []byte(it.key)}).Kvs; len(found) == 1 {
		value = found[0].Value
	}
	if string(value) != it.value {
		log.Fatalf("%s has %q instead of %q", it.key, value, it.value)
	}
}

func (c *client) put(it *item, value string) {
	it.value = value
	if *target == "etcd" {
		it.version = c.etcd("put", object{"key": []byte(it.key), "value": []byte(value)}).Header.Revision
	} else {
		_, it.version = c.call("PUT", it.path(), "", []byte(value))
	}
}

func (c *client) cas(it *item, value string) {
	switch *target {
	case "kv":
		request := object{"key": it.key, "old": it.value, "new": value}
		c.call("POST", "/api/kv?keyspace=DEFAULT", "", must(json.Marshal(request)))
	case "txn":
		_, it.version = c.call("PUT", it.path(), it.version, []byte(value))
	default:
		key := []byte(it.key)
		response := c.etcd("txn", object{
			"compare": []object{{"key": key, "target": "MOD", "mod_revision": it.version}},
			"success": []object{{"request_put": object{"key": key, "value": []byte(value)}}},
		})
		if !response.Succeeded {
			log.Fatalf("%s does not have revision %s", it.key, it.version)
		}
		it.version = response.Header.Revision
	}
	it.value = value
}

// A task returns its latencies.
type task func() []time.Duration

func prepareRequests(number int) task {
	c := connect(number)
	value := func(turn int) string { return fmt.Sprintf("%0256d", turn) }
	items := make([]item, keysPerClient)
	for i := range items {
		items[i].key = fmt.Sprintf("%s-%d-%d", *kind, number, i)
		c.put(&items[i], value(-i))
	}
	return func() (times []time.Duration) {
		for began := time.Now(); time.Since(began) < *length; {
			it := &items[len(times)%len(items)]
			sent := time.Now()
			switch *kind {
			case "get":
				c.get(it)
			case "put":
				c.put(it, value(len(times)))
			default:
				c.cas(it, value(len(times)))
			}
			times = append(times, time.Since(sent))
		}
		c.get(&items[0])
		return times
	}
}

// watch waits for the first resolved event. Its result returns the value of the next event of a type.
func watch(number int, query string) func(string) string {
	lines := bufio.NewReader(connect(number).open("GET", "/api/watch?keyspace=DEFAULT&"+query, "", nil).Body)
	next := func(wanted string) string {
		for {
			var event struct{ Type, Value string }
			line := must(lines.ReadBytes('\n'))
			must(0, json.Unmarshal(line, &event))
			if event.Type == wanted {
				return event.Value
			}
			if event.Type != "resolved" && event.Type != "stalled" {
				log.Fatalf("unexpected event %s", line)
			}
		}
	}
	next("resolved")
	return next
}

// watchEtcd is like watch, for the puts in a range.
func watchEtcd(number int, start, end string) func(string) string {
	request := object{"create_request": object{"key": []byte(start), "range_end": []byte(end)}}
	stream := json.NewDecoder(connect(number).open("POST", "/v3/watch", "", must(json.Marshal(request))).Body)
	type event struct{ Kv struct{ Value []byte } }
	receive := func() []event {
		var response struct{ Result struct{ Events []event } }
		must(0, stream.Decode(&response))
		return response.Result.Events
	}
	// The first response confirms the watch.
	events := receive()
	return func(string) string {
		for len(events) == 0 {
			events = receive()
		}
		value := events[0].Kv.Value
		events = events[1:]
		return string(value)
	}
}

func prepareIdle(number int) task {
	next := watch(number, fmt.Sprint("key=idle-", number))
	go func() { log.Fatal("unexpected value ", next("put")) }()
	return func() []time.Duration {
		time.Sleep(*length)
		return nil
	}
}

func prepareWatcher(number int) task {
	var next func(string) string
	if *target == "etcd" {
		next = watchEtcd(number, "watched-", "watched.")
	} else {
		next = watch(number, "prefix=watched-")
	}
	return func() (delays []time.Duration) {
		for expected := range int(*length / *interval) {
			var turn int
			var sent int64
			must(fmt.Sscan(next("put"), &turn, &sent))
			if turn != expected {
				log.Fatalf("received commit %d instead of %d", turn, expected)
			}
			delays = append(delays, time.Since(time.Unix(0, sent)))
		}
		return delays
	}
}

func commitWatched() {
	// The first watcher is on another node.
	c := connect(-1)
	ticks := time.Tick(*interval)
	for turn := range int(*length / *interval) {
		<-ticks
		c.put(&item{key: fmt.Sprint("watched-", turn)}, fmt.Sprint(turn, time.Now().UnixNano()))
	}
}

func forEachClient[T any](run func(int) T) []T {
	results := make([]T, *clients)
	var group sync.WaitGroup
	for number := range results {
		group.Go(func() { results[number] = run(number) })
	}
	group.Wait()
	return results
}

func main() {
	flag.Parse()
	prepare := map[string]func(int) task{"get": prepareRequests, "put": prepareRequests,
		"cas": prepareRequests, "watch": prepareWatcher, "idle": prepareIdle,
		"add": prepareCounter, "lock": prepareContender, "login": prepareLogins,
		"transfer": prepareTransfers}[*kind]
	if prepare == nil || *endpoints == "" {
		log.Fatal("specify -endpoints and a valid -kind")
	}
	time.AfterFunc(*length+overtimeMax, func() { log.Fatal("timed out") })
	tasks := forEachClient(prepare)
	fmt.Println("ready")
	began := time.Now()
	if *kind == "watch" {
		go commitWatched()
	}
	times := slices.Concat(forEachClient(func(number int) []time.Duration { return tasks[number]() })...)
	row := object{"target": *target, "kind": *kind, "clients": *clients,
		"ops_per_second": float64(len(times)) / time.Since(began).Seconds()}
	if slices.Sort(times); len(times) > 0 {
		row["p50_us"] = times[len(times)/2].Microseconds()
		row["p99_us"] = times[len(times)*99/100].Microseconds()
		row["max_us"] = times[len(times)-1].Microseconds()
	}
	fmt.Printf("%s\n", must(json.Marshal(row)))
	must(io.Copy(io.Discard, os.Stdin))
}
