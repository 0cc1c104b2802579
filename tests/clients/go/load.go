package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tikv/client-go/v2/rawkv"
)

const (
	loadWriters   = 32
	keysPerWriter = 16

	benchCallers = 256
	benchKeys    = 100_000
	benchBytes   = 100
	benchTime    = 10 * time.Second
)

// load writes and reads until told to stop. Each writer has keys of its own, so that every read
// must find what was written last; what the cluster goes through meanwhile is the client's to hide.
// It prints "under load" after its first calls, and after more calls for each input line "progress".
func load(ctx context.Context, client *rawkv.Client) {
	var stop atomic.Bool
	var calls, slowest atomic.Int64
	var writers sync.WaitGroup
	timed := func(call func() error) error {
		begun := time.Now()
		err := call()
		for took := int64(time.Since(begun)); ; {
			known := slowest.Load()
			if took <= known || slowest.CompareAndSwap(known, took) {
				break
			}
		}
		calls.Add(1)
		return err
	}
	for writer := range loadWriters {
		writers.Go(func() {
			for turn := 0; !stop.Load(); turn++ {
				place := (writer*keysPerWriter + turn%keysPerWriter) * manyKeys /
					(loadWriters * keysPerWriter)
				key, value := manyKey(place), fmt.Appendf(nil, "%d-%d", writer, turn)
				err := timed(func() error { return client.Put(ctx, key, value) })
				check(err, "put %d of writer %d", turn, writer)
				var got []byte
				err = timed(func() (err error) { got, err = client.Get(ctx, key); return })
				check(err, "get %d of writer %d", turn, writer)
				expect(bytes.Equal(got, value), "wrote %q, and read %q", value, got)
			}
		})
	}
	input := bufio.NewScanner(os.Stdin)
	for {
		for goal := calls.Load() + loadWriters*keysPerWriter; calls.Load() < goal; {
			time.Sleep(time.Millisecond)
		}
		fmt.Println("under load")
		expect(input.Scan(), "the input ended without a stop")
		if input.Text() != "progress" {
			break
		}
	}
	stop.Store(true)
	writers.Wait()
	fmt.Printf("no error in %d calls, the slowest took %v\n",
		calls.Load(), time.Duration(slowest.Load()).Round(time.Millisecond))
}

// bench measures puts, then gets of the same keys.
func bench(ctx context.Context, client *rawkv.Client) {
	value := bytes.Repeat([]byte("v"), benchBytes)
	key := func(number int64) []byte {
		number = number * 7919 % benchKeys
		return fmt.Appendf([]byte{byte(number * 256 / benchKeys)}, "-%08d", number)
	}
	run := func(name string, call func(key []byte) error) {
		var calls atomic.Int64
		var callers sync.WaitGroup
		begun := time.Now()
		for range benchCallers {
			callers.Go(func() {
				for time.Since(begun) < benchTime {
					check(call(key(calls.Add(1))), "%s", name)
				}
			})
		}
		callers.Wait()
		took := time.Since(begun)
		rate := float64(calls.Load()) / took.Seconds()
		fmt.Printf("%s: %.0f a second, %v each\n",
			name, rate, (took * benchCallers / time.Duration(calls.Load())).Round(time.Microsecond))
	}
	run("puts", func(key []byte) error { return client.Put(ctx, key, value) })
	run("gets", func(key []byte) error {
		_, err := client.Get(ctx, key)
		return err
	})
}
