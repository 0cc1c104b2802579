package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"github.com/tikv/client-go/v2/rawkv"
)

const (
	// About the size of an inode's attributes in JuiceFS.
	attributeBytes = 72

	accounts       = 10_000
	openingBalance = 1000
	// etcd accepts at most 128 operations in a transaction.
	accountsPerBatch = 125

	putKeys = 20_000
	// The default of YCSB.
	zipfianExponent = 0.99
)

var (
	keyPrefix = flag.String("prefix", "", "transfers and puts: confines the keys to this prefix")
	putCount  = flag.Int64("operations", 0, "uniform and zipfian: number of puts, instead of a duration")
)

// createFiles reads a directory and the new name in it, and writes the directory, the name and an
// inode. Each client has its own directory, so there are no conflicts.
func createFiles(db store) workload {
	volume := time.Now().UnixNano()
	files := make([]uint64, *clients)
	attributes := func(number uint64) []byte {
		return binary.BigEndian.AppendUint64(make([]byte, attributeBytes-8), number)
	}
	create := func(client int) {
		number := files[client]
		directory := fmt.Sprintf("fs%x/%d/", volume, client)
		name := fmt.Sprintf("%sDfile-%d", directory, number)
		inode := fmt.Sprintf("%sI%08x", directory, number)
		db.transact([]string{directory, name}, func(found pairs) pairs {
			expect(found[name] == nil, "%s exists already", name)
			expect(number == 0 || bytes.Equal(found[directory], attributes(number-1)),
				"%s lacks its last change", directory)
			return pairs{
				directory: attributes(number),
				name:      binary.BigEndian.AppendUint64(nil, number),
				inode:     attributes(number),
			}
		})
		files[client]++
	}
	// Each creation verifies the one before it.
	return workload{operate: create, verify: func() {}}
}

// transfers moves one unit between two random accounts.
func transfers(db store) workload {
	// An earlier run may have exited during a background commit, whose locks then last for 20 s.
	keys := spreadKeys(accounts, time.Now().String())
	balance := func(found pairs, key string) int64 {
		number, err := strconv.ParseInt(string(found[key]), 10, 64)
		check(err, "read a balance")
		return number
	}
	for batch := range slices.Chunk(keys, accountsPerBatch) {
		db.transact(batch, func(pairs) pairs {
			opened := pairs{}
			for _, key := range batch {
				opened[key] = strconv.AppendInt(nil, openingBalance, 10)
			}
			return opened
		})
	}
	transfer := func(int) {
		first := rand.IntN(accounts)
		from, to := keys[first], keys[(first+1+rand.IntN(accounts-1))%accounts]
		db.transact([]string{from, to}, func(found pairs) pairs {
			return pairs{
				from: strconv.AppendInt(nil, balance(found, from)-1, 10),
				to:   strconv.AppendInt(nil, balance(found, to)+1, 10),
			}
		})
	}
	verify := func() {
		var total int64
		for batch := range slices.Chunk(keys, accountsPerBatch) {
			var sum int64
			db.transact(batch, func(found pairs) pairs {
				sum = 0
				for _, key := range batch {
					sum += balance(found, key)
				}
				return nil
			})
			total += sum
		}
		expect(total == accounts*openingBalance, "the accounts add up to %d", total)
	}
	return workload{operate: transfer, verify: verify}
}

// puts writes raw keys. The key of rank n is chosen with a weight of 1 / n^exponent.
func puts(addresses []string, exponent float64) workload {
	client, err := rawkv.NewClientWithOpts(ctx, addresses)
	check(err, "connect")
	keys := spreadKeys(putKeys, "")
	cumulative, total := make([]float64, putKeys), 0.0
	for rank := range cumulative {
		total += math.Pow(float64(rank+1), -exponent)
		cumulative[rank] = total
	}
	// A value is incompressible and depends only on its key.
	value := func(rank int) []byte {
		random := make([]byte, *valueBytes)
		rand.NewChaCha8(sha256.Sum256([]byte(keys[rank]))).Read(random)
		return random
	}
	// With a fixed number of puts, a client may make none.
	last := slices.Repeat([]int{-1}, *clients)
	put := func(number int) {
		rank, _ := slices.BinarySearch(cumulative, rand.Float64()*total)
		check(client.Put(ctx, []byte(keys[rank]), value(rank)), "put")
		last[number] = rank
	}
	verify := func() {
		for _, rank := range last {
			if rank < 0 {
				continue
			}
			found, err := client.Get(ctx, []byte(keys[rank]))
			check(err, "get")
			expect(bytes.Equal(found, value(rank)), "key %x has an incorrect value", keys[rank])
		}
	}
	return workload{operate: put, verify: verify, operations: *putCount}
}

// spreadKeys returns keys that are spread evenly over the key space, and so over its regions.
func spreadKeys(count int, salt string) (keys []string) {
	for number := 0; len(keys) < count; number++ {
		hash := sha256.Sum256([]byte(salt + strconv.Itoa(number)))
		// The keys of API v2 begin with these letters.
		if hash[0] != 'r' && hash[0] != 'x' {
			keys = append(keys, *keyPrefix+string(hash[:16]))
		}
	}
	return keys
}
