package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"sync"
	"sync/atomic"

	"github.com/tikv/client-go/v2/rawkv"
)

const (
	largeWriters    = 128
	largeValueBytes = 1 << 20
	largeScanners   = 8
	pairsPerScan    = 16
)

// largeKey spreads groups of pairsPerScan adjacent keys over the key space.
func largeKey(number int) []byte {
	group := number / pairsPerScan * pairsPerScan
	return fmt.Appendf([]byte{byte(group * 256 / largeWriters)}, "-large-%03d", number)
}

// large writes values of 1 MiB and scans 16 MiB at a time, until it reads a line.
// It prints "under load" once every key is written.
func large(ctx context.Context, client *rawkv.Client) {
	value := make([]byte, largeValueBytes)
	_, err := rand.Read(value)
	check(err, "random bytes")
	var stop atomic.Bool
	var puts, scans atomic.Int64
	var loaded, callers sync.WaitGroup
	loaded.Add(largeWriters)
	for writer := range largeWriters {
		callers.Go(func() {
			for turn := 0; turn == 0 || !stop.Load(); turn++ {
				check(client.Put(ctx, largeKey(writer), value), "put %d of writer %d", turn, writer)
				puts.Add(1)
				if turn == 0 {
					loaded.Done()
				}
			}
		})
	}
	loaded.Wait()
	for scanner := range largeScanners {
		callers.Go(func() {
			for turn := 0; turn == 0 || !stop.Load(); turn++ {
				_, values, err := client.Scan(ctx, largeKey(scanner*pairsPerScan), nil, pairsPerScan)
				check(err, "scan %d of scanner %d", turn, scanner)
				expect(len(values) == pairsPerScan, "a scan returned %d pairs", len(values))
				for _, found := range values {
					expect(bytes.Equal(found, value), "a scan returned another value")
				}
				scans.Add(1)
			}
		})
	}
	fmt.Println("under load")
	bufio.NewScanner(os.Stdin).Scan()
	stop.Store(true)
	callers.Wait()
	fmt.Printf("no error in %d puts and %d scans\n", puts.Load(), scans.Load())
}
