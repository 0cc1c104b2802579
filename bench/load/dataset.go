package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"flag"
	"math/rand/v2"
	"sync/atomic"

	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	batchKeysMax  = 64
	batchBytesMax = 64 << 10
	// An overwriting load writes each key this many times.
	versions = 4
	// The number of keys that are read back after a load.
	verifiedKeys = 200
	scannedKeys  = 16
	// All keys begin with the letter before this one.
	datasetEnd = "e"
)

var (
	dataBytes  = flag.Int("bytes", 0, "fill and read: total size of the values that are written")
	partCount  = flag.Int("parts", 1, "fill: number of runs that share the dataset")
	partNumber = flag.Int("part", 0, "fill: which of those runs this is, from 0")
	valueBytes = flag.Int("value-bytes", 4096, "size of a raw or dataset value")
	variant    = flag.String("variant", "random",
		"fill and read: random, ascending, compressible, overwriting or transactional")
)

// dataset is a large set of pairs, each of which follows from its number.
type dataset struct {
	batchKeys, batches, keys int
	put                      func(keys, values [][]byte)
	get                      func(key []byte) []byte
	scan                     func(start []byte) (values [][]byte)
}

func newDataset(addresses []string) *dataset {
	d := &dataset{batchKeys: min(max(batchBytesMax / *valueBytes, 1), batchKeysMax)}
	d.batches = *dataBytes / *valueBytes / d.batchKeys
	expect(d.batches >= versions, "needs more bytes")
	d.keys = d.batches * d.batchKeys
	if *variant == "overwriting" {
		d.keys /= versions
	}
	if *variant == "transactional" {
		d.useTransactions(addresses)
		return d
	}
	client, err := rawkv.NewClientWithOpts(ctx, addresses)
	check(err, "connect")
	d.scan = func(start []byte) [][]byte {
		_, values, err := client.Scan(ctx, start, []byte(datasetEnd), scannedKeys)
		check(err, "scan")
		return values
	}
	d.put = func(keys, values [][]byte) { check(client.BatchPut(ctx, keys, values), "put") }
	d.get = func(key []byte) []byte {
		value, err := client.Get(ctx, key)
		check(err, "get")
		return value
	}
	return d
}

func (d *dataset) useTransactions(addresses []string) {
	db := newStrata(addresses, false)
	client, err := txnkv.NewClient(addresses)
	check(err, "connect")
	d.scan = func(start []byte) (values [][]byte) {
		now, err := client.GetTimestamp(ctx)
		check(err, "get a timestamp")
		snapshot := client.GetSnapshot(now)
		snapshot.SetScanBatchSize(scannedKeys)
		rows, err := snapshot.Iter(start, []byte(datasetEnd))
		for ; err == nil && rows.Valid(); err = rows.Next() {
			// Another step would fetch the next batch.
			if values = append(values, rows.Value()); len(values) == scannedKeys {
				break
			}
		}
		check(err, "scan")
		return values
	}
	d.put = func(keys, values [][]byte) {
		written := pairs{}
		for i, key := range keys {
			written[string(key)] = values[i]
		}
		db.transact(nil, func(pairs) pairs { return written })
	}
	d.get = func(key []byte) (value []byte) {
		db.transact([]string{string(key)}, func(found pairs) pairs {
			value = found[string(key)]
			return nil
		})
		return value
	}
}

func (d *dataset) pair(number int) (key, value []byte) {
	key = binary.BigEndian.AppendUint64([]byte("dataset/"), uint64(number%d.keys))
	hash := sha256.Sum256(key)
	if *variant != "ascending" {
		copy(key[1:], hash[:])
	}
	value = make([]byte, *valueBytes)
	random := value
	if *variant == "compressible" {
		random = value[:len(value)/4]
	}
	rand.NewChaCha8(hash).Read(random)
	return key, value
}

// fill writes the dataset, or its next part, in batches.
func (d *dataset) fill() workload {
	expect(0 <= *partNumber && *partNumber < *partCount && *partCount <= d.batches, "has no such part")
	begin, end := d.batches**partNumber / *partCount, d.batches*(*partNumber+1) / *partCount
	var started atomic.Int64
	started.Store(int64(begin))
	put := func(int) {
		first := int(started.Add(1)-1) * d.batchKeys
		keys, values := make([][]byte, d.batchKeys), make([][]byte, d.batchKeys)
		for i := range keys {
			keys[i], values[i] = d.pair(first + i)
		}
		d.put(keys, values)
	}
	verify := func() {
		d.keys = min(d.keys, end*d.batchKeys)
		for range verifiedKeys {
			d.readOne(0)
		}
	}
	return workload{operate: put, verify: verify, operations: int64(end - begin)}
}

func (d *dataset) readOne(int) {
	key, value := d.pair(rand.IntN(d.keys))
	expect(bytes.Equal(d.get(key), value), "key %x has an incorrect value", key)
}

func (d *dataset) scanSome(int) {
	key, value := d.pair(rand.IntN(d.keys))
	values := d.scan(key)
	expect(len(values) > 0 && bytes.Equal(values[0], value), "the scan from %x is incorrect", key)
}
