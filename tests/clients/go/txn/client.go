package main

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
)

// The test splits regions at key(1000), key(2000) and key(3000).
const (
	keysPerRegion = 1000
	regions       = 4
)

// mode is how a transaction locks and commits.
type mode struct{ pessimistic, async, onePC bool }

var (
	optimistic  = mode{}
	pessimistic = mode{pessimistic: true}
	modes       = []mode{
		optimistic, {async: true}, {onePC: true}, {async: true, onePC: true},
		pessimistic, {pessimistic: true, async: true}, {pessimistic: true, async: true, onePC: true},
	}
)

func (m mode) String() string {
	return fmt.Sprintf("pessimistic=%v async=%v 1pc=%v", m.pessimistic, m.async, m.onePC)
}

func (m mode) begin() *txnkv.KVTxn {
	txn, err := client.Begin()
	check(err, "begin")
	txn.SetPessimistic(m.pessimistic)
	txn.SetEnableAsyncCommit(m.async)
	txn.SetEnable1PC(m.onePC)
	return txn
}

// write commits one value under all keys. An empty value deletes them.
func (m mode) write(value string, keys ...[]byte) *txnkv.KVTxn {
	txn := m.begin()
	set(txn, value, keys...)
	check(txn.Commit(ctx), "%v: commit", m)
	return txn
}

// set buffers one value under all keys, which a pessimistic transaction locks first.
func set(txn *txnkv.KVTxn, value string, keys ...[]byte) {
	if txn.IsPessimistic() {
		_, err := lock(txn, keys...)
		check(err, "lock")
	}
	for _, key := range keys {
		if value == "" {
			check(txn.Delete(key), "delete")
		} else {
			check(txn.Set(key, []byte(value)), "set")
		}
	}
}

// lock acquires pessimistic locks and returns the latest values. Like TiDB, it retries with a new
// timestamp if another transaction has committed in the meantime.
func lock(txn *txnkv.KVTxn, keys ...[]byte) (values map[string]kv.ReturnedValue, err error) {
	eventually("a lock without a write conflict", func() bool {
		options := kv.NewLockCtx(now(), hangTime.Milliseconds(), time.Now())
		options.InitReturnValues(len(keys))
		err = txn.LockKeys(ctx, options, keys...)
		values = options.Values
		return !tikverr.IsErrWriteConflict(err)
	})
	return values, err
}

func key(number int) []byte {
	return fmt.Appendf(nil, "key-%04d", number)
}

// spread returns one key in each region.
func spread(offset int) (keys [][]byte) {
	for region := range regions {
		keys = append(keys, key(region*keysPerRegion+offset))
	}
	return keys
}

func now() uint64 {
	timestamp, err := client.GetTimestamp(ctx)
	check(err, "timestamp")
	return timestamp
}

// expectValue reads the keys one by one. An empty value means that they do not exist.
func expectValue(what string, timestamp uint64, expected string, keys ...[]byte) {
	for _, key := range keys {
		value, err := get(client.GetSnapshot(timestamp), key)
		if !tikverr.IsErrNotFound(err) {
			check(err, "%s: get %s", what, key)
		}
		expect(string(value) == expected, "%s: %s is %.40q, not %.40q", what, key, value, expected)
	}
}

// scan returns the pairs of a range in ascending order, whichever direction it reads them in.
func scan(snapshot *txnkv.KVSnapshot, start, end []byte, reverse bool) (keys, values [][]byte) {
	var iterator tikv.Iterator
	var err error
	if reverse {
		iterator, err = iterReverse(snapshot, start, end)
	} else {
		iterator, err = snapshot.Iter(start, end)
	}
	for ; err == nil && iterator.Valid() && bytes.Compare(iterator.Key(), start) >= 0; err = iterator.Next() {
		keys, values = append(keys, iterator.Key()), append(values, iterator.Value())
	}
	check(err, "scan from %q to %q, reverse=%v", start, end, reverse)
	iterator.Close()
	if reverse {
		slices.Reverse(keys)
		slices.Reverse(values)
	}
	return keys, values
}

func expectEqual(what string, found, expected [][]byte) {
	expect(len(found) == len(expected), "%s: %d entries, not %d", what, len(found), len(expected))
	for i := range found {
		expect(bytes.Equal(found[i], expected[i]), "%s: %.40q, not %.40q", what, found[i], expected[i])
	}
}
