// Generates the benchmark loads that need the official Go clients; see ../harness/go_load.py.
//
// The program prints "ready" after a warm-up and waits for a line of input. It then measures, prints
// one line of JSON, and verifies the data when its input is closed. The caller can thus read the
// servers' counters for the measured calls alone. Any error or incorrect response ends the program.
// A second line of input ends a timed measurement early.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pingcap/log"
	"go.uber.org/zap"
)

const (
	warmUpTime = 500 * time.Millisecond
	windowTime = 5 * time.Second
	// Longest time for everything but the measurement. It only detects a hang.
	hangTime = 2 * time.Minute
)

var (
	target    = flag.String("target", "strata", "strata or etcd")
	endpoints = flag.String("endpoints", "", "addresses of the nodes, separated by commas")
	kind      = flag.String("kind", "", "create, optimistic, pessimistic, contended, uniform, zipfian, fill, read or scan")
	clients   = flag.Int("clients", 1, "number of concurrent operations")
	seconds   = flag.Int("seconds", 10, "duration of the measurement")

	ctx = context.Background()
	// Events of the measurement that explain its rate.
	conflicts, onePhaseCommits atomic.Int64
	// When the last operation of each tenth of a finite workload began.
	tenthsSeconds [10]float64
	isStopped     atomic.Bool
)

// workload is an operation that each client repeats, and a check of the data that it leaves.
type workload struct {
	operate func(client int)
	verify  func()
	// If not 0, the workload ends after this many operations, and has no warm-up.
	operations int64
}

func main() {
	flag.Parse()
	expect(*endpoints != "" && *clients > 0 && *seconds > 0, "needs endpoints, clients and seconds")
	// By default, client-go logs to standard output.
	log.ReplaceGlobals(zap.NewNop(), &log.ZapProperties{Level: zap.NewAtomicLevel()})
	duration := time.Duration(*seconds) * time.Second
	time.AfterFunc(duration+hangTime, func() { expect(false, "the load hangs") })

	load := newWorkload(strings.Split(*endpoints, ","))
	if load.operations == 0 {
		repeat(load, warmUpTime)
	}
	conflicts.Store(0)
	onePhaseCommits.Store(0)
	fmt.Println("ready")
	input := bufio.NewReader(os.Stdin)
	_, err := input.ReadString('\n')
	check(err, "wait for the start")
	closed := make(chan error)
	go func() {
		_, err := input.ReadString('\n')
		isStopped.Store(err == nil)
		_, err = io.Copy(io.Discard, input)
		closed <- err
	}()

	began := time.Now()
	latencies, windows := repeat(load, duration)
	elapsed := time.Since(began).Seconds()
	slices.Sort(latencies)
	check(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"target": *target, "kind": *kind, "clients": *clients, "seconds": elapsed,
		"operations": len(latencies), "ops_per_second": float64(len(latencies)) / elapsed,
		"p50_us":    latencies[len(latencies)/2].Microseconds(),
		"p99_us":    latencies[len(latencies)*99/100].Microseconds(),
		"max_us":    latencies[len(latencies)-1].Microseconds(),
		"conflicts": conflicts.Load(), "one_phase_commits": onePhaseCommits.Load(),
		"tenths_seconds": tenthsSeconds, "windows": windows,
	}), "print the result")
	check(<-closed, "wait for the end")
	load.verify()
}

func newWorkload(addresses []string) workload {
	switch *target + " " + *kind {
	case "strata create":
		return createFiles(newStrata(addresses, false))
	case "strata optimistic", "strata pessimistic":
		return transfers(newStrata(addresses, *kind == "pessimistic"))
	case "strata uniform":
		return puts(addresses, 0)
	case "strata zipfian":
		return puts(addresses, zipfianExponent)
	case "strata contended":
		return contended(addresses)
	case "strata fill":
		return newDataset(addresses).fill()
	case "strata read":
		return workload{operate: newDataset(addresses).readOne, verify: func() {}}
	case "strata scan":
		return workload{operate: newDataset(addresses).scanSome, verify: func() {}}
	case "etcd create":
		return createFiles(newEtcd(addresses))
	case "etcd optimistic":
		return transfers(newEtcd(addresses))
	}
	expect(false, "%s has no workload %q", *target, *kind)
	return workload{}
}

// repeat runs all clients for a time, each at least once. It returns the latency of each operation,
// and how many have ended in each whole window of the run.
func repeat(load workload, duration time.Duration) ([]time.Duration, []int64) {
	windows := make([]int64, duration/windowTime)
	start := time.Now()
	latencies := make([][]time.Duration, *clients)
	var started atomic.Int64
	continues := func(client int) bool {
		if load.operations > 0 {
			number := started.Add(1)
			if tenth := (number - 1) * 10 / load.operations; tenth < min(number*10/load.operations, 10) {
				tenthsSeconds[tenth] = time.Since(start).Seconds()
			}
			return number <= load.operations
		}
		return len(latencies[client]) == 0 || (time.Since(start) < duration && !isStopped.Load())
	}
	var running sync.WaitGroup
	for client := range latencies {
		running.Go(func() {
			for continues(client) {
				began := time.Now()
				load.operate(client)
				latencies[client] = append(latencies[client], time.Since(began))
				if window := int(time.Since(start) / windowTime); window < len(windows) {
					atomic.AddInt64(&windows[window], 1)
				}
			}
		})
	}
	running.Wait()
	return slices.Concat(latencies...), windows[:min(time.Since(start), duration)/windowTime]
}

func expect(condition bool, format string, values ...any) {
	if !condition {
		fmt.Fprintf(os.Stderr, format+"\n", values...)
		os.Exit(1)
	}
}

func check(err error, what string) {
	expect(err == nil, "%s: %v", what, err)
}
