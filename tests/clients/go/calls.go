package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/tikv/client-go/v2/rawkv"
)

// The store's limit for keys: store.max-key-size.
var keyBytesMax = 8 << 10

const (
	// raft.max-entry-size, in which key and value share a command with some bytes around them.
	entryBytesMax = 8 << 20
	aroundAValue  = 1 << 10

	manyKeys = 10_000
)

// calls makes every raw call that the client offers.
func calls(ctx context.Context, client *rawkv.Client) {
	single(ctx, client)
	limits(ctx, client)
	timeToLive(ctx, client)
	compareAndSwap(ctx, client)
	many(ctx, client)
	fmt.Println("all calls are right")
}

func single(ctx context.Context, client *rawkv.Client) {
	key := []byte("single")
	for _, value := range []string{"one", "", "two"} {
		err := client.Put(ctx, key, []byte(value))
		if err != nil && strings.Contains(err.Error(), "empty value is not supported") {
			// By the older client, which asks no server.
			continue
		}
		check(err, "put %q", value)
		got, err := client.Get(ctx, key)
		check(err, "get")
		expect(got != nil && string(got) == value, "put %q, got %q", value, got)
	}
	check(client.Delete(ctx, key), "delete")
	got, err := client.Get(ctx, key)
	check(err, "get")
	expect(got == nil, "deleted, got %q", got)
	// The client's own form of "no such column family" is an error, too.
	err = client.Put(ctx, key, key, rawkv.SetColumnFamily("lock"))
	expect(err != nil, "a raw put reached the column family lock")
	fmt.Println("single keys")
}

func limits(ctx context.Context, client *rawkv.Client) {
	longest := bytes.Repeat([]byte("k"), keyBytesMax)
	largest := bytes.Repeat([]byte("v"), entryBytesMax-keyBytesMax-aroundAValue)
	check(client.Put(ctx, longest, largest), "put the largest value under the longest key")
	got, err := client.Get(ctx, longest)
	check(err, "get the largest value")
	expect(bytes.Equal(got, largest), "the largest value came back with %d bytes", len(got))
	check(client.Delete(ctx, longest), "delete the longest key")

	err = client.Put(ctx, append(longest, 'k'), []byte("v"))
	expect(err != nil && strings.Contains(err.Error(), "exceeds the limit"), "too long a key: %v", err)
	err = client.Put(ctx, []byte("k"), make([]byte, entryBytesMax+1))
	expect(err != nil, "a value above the limit was taken")

	// Together far more than a unary call may have.
	done := make(chan error)
	const together = 128
	value := make([]byte, 1<<20)
	for number := range together {
		go func() { done <- client.Put(ctx, fmt.Appendf(nil, "large-%03d", number), value) }()
	}
	for range together {
		check(<-done, "put a megabyte beside many others")
	}
	check(client.DeleteRange(ctx, []byte("large-"), []byte("large.")), "delete the large ones")
	fmt.Println("limits")
}

func timeToLive(ctx context.Context, client *rawkv.Client) {
	short, long := []byte("short-lived"), []byte("long-lived")
	check(client.PutWithTTL(ctx, short, []byte("v"), 1), "put for a second")
	check(client.PutWithTTL(ctx, long, []byte("v"), 3600), "put for an hour")
	left, err := client.GetKeyTTL(ctx, long)
	check(err, "time to live")
	expect(left != nil && *left > 0 && *left <= 3600, "an hour's time to live: %v", left)
	for got := short; got != nil; time.Sleep(100 * time.Millisecond) {
		got, err = client.Get(ctx, short)
		check(err, "get what expires")
	}
	left, err = client.GetKeyTTL(ctx, short)
	check(err, "time to live")
	expect(left == nil, "expired with %v to live", left)
	check(client.Delete(ctx, long), "delete")

	keys, values := [][]byte{[]byte("a"), []byte("z")}, [][]byte{[]byte("1"), []byte("2")}
	check(client.BatchPutWithTTL(ctx, keys, values, []uint64{3600, 0}), "batch put with times")
	left, err = client.GetKeyTTL(ctx, keys[0])
	check(err, "time to live")
	expect(left != nil && *left > 0, "the first one's time to live: %v", left)
	left, err = client.GetKeyTTL(ctx, keys[1])
	check(err, "time to live")
	expect(left != nil && *left == 0, "the second one lives for ever: %v", left)
	check(client.BatchDelete(ctx, keys), "batch delete")
	fmt.Println("time to live")
}

func compareAndSwap(ctx context.Context, client *rawkv.Client) {
	client.SetAtomicForCAS(true)
	defer client.SetAtomicForCAS(false)
	key := []byte("swapped")
	swap := func(expected, value string, succeeds bool, held string) {
		var previous []byte
		if expected != "" {
			previous = []byte(expected)
		}
		before, swapped, err := client.CompareAndSwap(ctx, key, previous, []byte(value))
		check(err, "compare %q and swap", expected)
		expect(swapped == succeeds && string(before) == held,
			"compared with %q: swapped %v, before %q", expected, swapped, before)
	}
	swap("", "1", true, "")
	swap("", "2", false, "1")
	swap("2", "3", false, "1")
	swap("1", "3", true, "1")
	check(client.Delete(ctx, key), "delete")
	fmt.Println("compare and swap")
}

// Keys over the whole range of the first two bytes, and so over all regions.
func manyKey(number int) []byte {
	prefix := number * (1 << 16) / manyKeys
	return fmt.Appendf([]byte{byte(prefix >> 8), byte(prefix)}, "-%05d", number)
}

func many(ctx context.Context, client *rawkv.Client) {
	keys, values := make([][]byte, manyKeys), make([][]byte, manyKeys)
	for number := range keys {
		keys[number] = manyKey(number)
		values[number] = fmt.Appendf(nil, "value-%d", number)
	}
	check(client.BatchPut(ctx, keys, values), "batch put")
	// Wait for input, so that the test can split a region before the reads.
	fmt.Println("written")
	bufio.NewScanner(os.Stdin).Scan()
	got, err := client.BatchGet(ctx, keys)
	check(err, "batch get")
	same(got, values, "batch get")

	found, foundValues, err := client.Scan(ctx, keys[0], nil, manyKeys)
	check(err, "scan")
	same(found, keys, "scan's keys")
	same(foundValues, values, "scan's values")
	from, to := manyKeys/3, manyKeys/3*2
	found, foundValues, err = client.Scan(ctx, keys[from], keys[to], manyKeys, rawkv.ScanKeyOnly())
	check(err, "scan of a part")
	same(found, keys[from:to], "a part's keys")
	expect(len(foundValues[0]) == 0, "a scan of keys has the value %q", foundValues[0])

	found, _, err = client.ReverseScan(ctx, keys[to], keys[from], manyKeys)
	check(err, "reverse scan")
	expect(len(found) == to-from, "a reverse scan found %d of %d keys", len(found), to-from)
	for place, key := range found {
		expected := keys[to-1-place]
		expect(bytes.Equal(key, expected), "reverse, %d: %q, not %q", place, key, expected)
	}

	sum, err := client.Checksum(ctx, keys[0], nil)
	check(err, "checksum")
	expect(sum.TotalKvs == manyKeys, "the checksum is over %d keys", sum.TotalKvs)

	check(client.BatchDelete(ctx, keys[:from]), "batch delete")
	check(client.DeleteRange(ctx, keys[from], keys[to]), "delete range")
	found, _, err = client.Scan(ctx, keys[0], nil, manyKeys)
	check(err, "scan what is left")
	same(found, keys[to:], "what is left")
	check(client.DeleteRange(ctx, keys[to], []byte{0xff, 0xff, 0xff}), "delete the rest")
	fmt.Println("many keys")
}

func same(got, expected [][]byte, what string) {
	expect(len(got) == len(expected), "%s: %d, not %d", what, len(got), len(expected))
	for place := range got {
		expect(bytes.Equal(got[place], expected[place]),
			"%s, %d: %q, not %q", what, place, got[place], expected[place])
	}
}
