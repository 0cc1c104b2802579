package main

import (
	"errors"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

func readsAndWrites(m mode) {
	for _, keys := range [][][]byte{spread(1), {key(2), key(3)}} {
		// Values of up to 255 bytes are stored in the lock and in the commit record.
		for _, size := range []int{1, 255, 256, 100_000} {
			value := strings.Repeat("v", size)
			before := now()
			m.write(value, keys...)
			written := now()
			// JuiceFS reads single keys at the largest timestamp, which cannot see an unfinished
			// commit of a secondary key until a read with a real timestamp has resolved it.
			expectValue("after the commit", written, value, keys...)
			expectValue("the latest version", math.MaxUint64, value, keys...)
			m.write("", keys...)
			expectValue("after the deletion", now(), "", keys...)
			expectValue("before the commit", before, "", keys...)
			found, err := batchGet(client.GetSnapshot(written), append(keys[:len(keys):len(keys)], key(4)))
			check(err, "batch get")
			expect(len(found) == len(keys), "%v: a batch get found %d keys", m, len(found))
			for _, key := range keys {
				expect(string(found[string(key)]) == value, "%v: batch get of %s", m, key)
			}
		}
		txn := m.begin()
		set(txn, "discarded", keys...)
		check(txn.Rollback(), "rollback")
		expectValue("after the rollback", now(), "", keys...)
	}
}

// The client silently falls back to two phases if the server declines a faster protocol.
func commitProtocol(m mode) {
	for _, keys := range [][][]byte{{key(5), key(6)}, spread(7)} {
		committer := transaction.TxnProbe{KVTxn: m.write("v", keys...)}.GetCommitter()
		onePC := m.onePC && len(keys) < regions
		expect(committer.IsOnePC() == onePC, "%v, %d keys: 1PC is not %v", m, len(keys), onePC)
		expect(onePC || committer.IsAsyncCommit() == m.async, "%v: fell back from async commit", m)
		expectValue("at the commit timestamp", committer.GetCommitTS(), "v", keys...)
		expectValue("below the commit timestamp", committer.GetCommitTS()-1, "", keys...)
		m.write("", keys...)
	}
}

func inserts(m mode) {
	insert := func(value string) error {
		txn := m.begin()
		check(txn.GetMemBuffer().SetWithFlags(key(10), []byte(value), kv.SetPresumeKeyNotExists), "insert")
		if m.pessimistic {
			if _, err := lock(txn, key(10)); err != nil {
				check(txn.Rollback(), "rollback")
				return err
			}
		}
		return txn.Commit(ctx)
	}
	check(insert("first"), "%v: insert a new key", m)
	err := insert("second")
	expect(tikverr.IsErrKeyExist(err), "%v: insert an existing key: %v", m, err)
	expectValue("after a failed insert", now(), "first", key(10))
	m.write("", key(10))
}

func conflicts(m mode) {
	keys := spread(11)
	loser := m.begin()
	m.write("winner", keys[regions-1])
	var err error
	if m.pessimistic {
		// Reading finishes an async commit, so that the lock request meets the commit record.
		expectValue("the winner", now(), "winner", keys[regions-1])
		err = loser.LockKeys(ctx, kv.NewLockCtx(loser.StartTS(), kv.LockAlwaysWait, time.Now()), keys...)
		check(loser.Rollback(), "rollback")
	} else {
		set(loser, "loser", keys...)
		err = loser.Commit(ctx)
	}
	// Applications retry on this text.
	expect(err != nil && strings.Contains(err.Error(), "write conflict"), "%v: conflict: %v", m, err)
	expectValue("the loser", now(), "", keys[:regions-1]...)
	expectValue("the winner", now(), "winner", keys[regions-1])
	m.write("", keys...)
}

func assertions() {
	write := func(assertion kv.FlagsOp) error {
		txn := optimistic.begin()
		txn.SetAssertionLevel(kvrpcpb.AssertionLevel_Strict)
		check(txn.GetMemBuffer().SetWithFlags(key(12), []byte("v"), assertion), "set")
		return txn.Commit(ctx)
	}
	var failed *tikverr.ErrAssertionFailed
	err := write(kv.SetAssertExist)
	expect(errors.As(err, &failed), "assert that a missing key exists: %v", err)
	check(write(kv.SetAssertNotExist), "assert that a missing key is missing")
	check(write(kv.SetAssertExist), "assert that an existing key exists")
	err = write(kv.SetAssertNotExist)
	expect(errors.As(err, &failed), "assert that an existing key is missing: %v", err)
	optimistic.write("", key(12))
}

func largeTransactions() {
	var keys [][]byte
	for number := range regions * keysPerRegion {
		keys = append(keys, key(number))
	}
	end := key(len(keys))
	for _, m := range []mode{optimistic, pessimistic} {
		txn := m.begin()
		set(txn, "placeholder", keys...)
		for _, key := range keys {
			check(txn.Set(key, key), "set")
		}
		check(txn.Commit(ctx), "%v: commit", m)
		for _, reverse := range []bool{false, true} {
			found, values := scan(client.GetSnapshot(now()), keys[500], keys[3500], reverse)
			expectEqual("keys of a scan", found, keys[500:3500])
			expectEqual("values of a scan", values, keys[500:3500])
		}
		values, err := batchGet(client.GetSnapshot(now()), keys)
		check(err, "batch get")
		for _, key := range keys {
			expect(string(values[string(key)]) == string(key), "batch get of %s", key)
		}
	}
	// As JuiceFS and SeaweedFS scan: large batches, keys only, no end.
	snapshot := client.GetSnapshot(now())
	snapshot.SetScanBatchSize(10_240)
	snapshot.SetKeyOnly(true)
	found, _ := scan(snapshot, keys[0], nil, false)
	expectEqual("a scan without an end", found, keys)

	_, err := client.DeleteRange(ctx, keys[500], keys[1500], 2)
	check(err, "delete range")
	check(client.UnsafeDestroyRange(ctx, keys[2500], keys[3500]), "destroy range")
	found, _ = scan(client.GetSnapshot(now()), keys[0], end, false)
	expectEqual("after range deletions", found, slices.Concat(keys[:500], keys[1500:2500], keys[3500:]))
	optimistic.write("", found...)
	found, _ = scan(client.GetSnapshot(now()), keys[0], end, true)
	expectEqual("after deleting all keys", found, nil)
}
