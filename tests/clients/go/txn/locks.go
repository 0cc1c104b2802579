package main

import (
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

// Lock lifetimes in milliseconds.
const (
	shortTTL = 1
	longTTL  = 3_600_000
)

// committer lets the caller run the steps of a commit one by one, and stop as a crashed client does.
// The first key is the primary.
func committer(value string, ttl uint64, keys [][]byte) transaction.CommitterProbe {
	txn := optimistic.begin()
	set(txn, value, keys...)
	steps, err := transaction.TxnProbe{KVTxn: txn}.NewCommitter(1)
	check(err, "committer")
	steps.SetPrimaryKey(keys[0])
	steps.SetLockTTL(ttl)
	return steps
}

// A reader does not wait for a running transaction. It forces it to commit later.
func liveLocks() {
	keys := spread(20)
	optimistic.write("old", keys...)
	steps := committer("new", longTTL, keys)
	check(steps.PrewriteAllMutations(ctx), "prewrite")
	backoff := tikv.NewBackofferWithVars(ctx, int(hangTime.Milliseconds()), nil)
	ttl, _, err := transaction.SendTxnHeartBeat(backoff, client.KVStore, keys[0], steps.GetStartTS(), 2*longTTL)
	check(err, "heartbeat")
	expect(ttl == 2*longTTL, "the TTL after a heartbeat is %d", ttl)

	steps.SetCommitTS(now())
	reader := now()
	expectValue("under a live lock", reader, "old", keys...)
	check(steps.CommitMutations(ctx), "commit the primary key")
	expectValue("a repeated read", reader, "old", keys...)
	expectValue("after the primary key's commit", now(), "new", keys...)
}

func abandonedLocks() {
	keys := spread(21)
	optimistic.write("old", keys...)
	resolvers := map[string]func(){
		"get": func() { expectValue("get", now(), "old", keys...) },
		"batch get": func() {
			found, err := batchGet(client.GetSnapshot(now()), keys)
			check(err, "batch get")
			expect(string(found[string(keys[1])]) == "old", "batch get: %q", found)
		},
		"scan": func() {
			_, values := scan(client.GetSnapshot(now()), keys[1], key(keysPerRegion+22), true)
			expectEqual("scan", values, [][]byte{[]byte("old")})
		},
		"prewrite":         func() { optimistic.write("old", keys...) },
		"pessimistic lock": func() { pessimistic.write("old", keys...) },
	}
	for name, resolve := range resolvers {
		steps := committer("abandoned", shortTTL, keys)
		check(steps.PrewriteAllMutations(ctx), "prewrite")
		waitForExpiry(steps.GetStartTS(), shortTTL)
		resolve()
		steps.SetCommitTS(now())
		err := steps.CommitMutations(ctx)
		// Applications retry on this text.
		expect(err != nil && strings.Contains(err.Error(), "TxnLockNotFound"),
			"commit after a rollback by a %s: %v", name, err)
		expectValue("after a rollback by a "+name, now(), "old", keys...)
	}

	steps := committer("abandoned", shortTTL, keys)
	check(steps.PrewriteMutations(ctx, steps.MutationsOfKeys(keys[1:])), "prewrite the secondary keys")
	expectValue("without a primary lock", now(), "old", keys...)
	err := steps.PrewriteMutations(ctx, steps.MutationsOfKeys(keys[:1]))
	expect(tikverr.IsErrWriteConflict(err), "a prewrite after its rollback: %v", err)
}

func waitForExpiry(start, ttl uint64) {
	const logicalBits = 18
	eventually("a lock to expire", func() bool { return now()>>logicalBits > start>>logicalBits+ttl })
}

// An async commit has committed if and only if all its keys are locked.
func abandonedAsyncCommits() {
	keys := spread(23)
	for _, test := range []struct {
		locked          [][]byte
		value, expected string
	}{
		{keys, "complete", "complete"},
		{keys[:regions-1], "incomplete", "complete"},
	} {
		steps := committer(test.value, shortTTL, keys)
		steps.SetUseAsyncCommit()
		check(steps.PrewriteMutations(ctx, steps.MutationsOfKeys(test.locked)), "prewrite")
		expect(steps.IsAsyncCommit(), "fell back from async commit")
		expectValue("an abandoned async commit", now(), test.expected, keys...)
	}
}

func abandonedPessimisticLocks() {
	const ttl = 100
	keys := spread(24)
	standard := atomic.SwapUint64(&transaction.ManagedLockTTL, ttl)
	// Only at the end, because a last heartbeat may be in flight and would use it.
	defer atomic.StoreUint64(&transaction.ManagedLockTTL, standard)
	abandoned := pessimistic.begin()
	set(abandoned, "abandoned", keys...)
	transaction.TxnProbe{KVTxn: abandoned}.GetCommitter().CloseTTLManager()

	expectValue("under a pessimistic lock", now(), "", keys...)
	pessimistic.write("successor", keys...)
	expect(abandoned.Commit(ctx) != nil, "a transaction committed after losing its locks")
	expectValue("after the failed commit", now(), "successor", keys...)
}

func tryLock(txn *txnkv.KVTxn, waitMillis int64, key []byte) error {
	return txn.LockKeys(ctx, kv.NewLockCtx(now(), waitMillis, time.Now()), key)
}

func lockOptions() {
	present, absent, checked := key(30), key(31), key(32)
	mode{onePC: true}.write("v", present, checked)
	txn := pessimistic.begin()
	options := kv.NewLockCtx(now(), kv.LockAlwaysWait, time.Now())
	options.InitCheckExistence(2)
	check(txn.LockKeys(ctx, options, checked, key(33)), "lock and check existence")
	expect(options.Values[string(checked)].Exists && !options.Values[string(key(33))].Exists,
		"existence: %v", options.Values)

	options = kv.NewLockCtx(now(), kv.LockAlwaysWait, time.Now())
	options.InitReturnValues(2)
	options.LockOnlyIfExists = true
	check(txn.LockKeys(ctx, options, present, absent), "lock only if the key exists")
	expect(string(options.Values[string(present)].Value) == "v", "values: %v", options.Values)

	other := pessimistic.begin()
	check(tryLock(other, kv.LockNoWait, absent), "lock a key that the holder skipped")
	err := tryLock(other, kv.LockNoWait, present)
	expect(errors.Is(err, tikverr.ErrLockAcquireFailAndNoWaitSet), "lock without waiting: %v", err)
	err = tryLock(other, 50, present)
	expect(errors.Is(err, tikverr.ErrLockWaitTimeout), "lock with a timeout: %v", err)
	check(other.Rollback(), "rollback")
	check(txn.Commit(ctx), "commit locks without writes")
	expectValue("after a commit of locks", now(), "v", present, checked)
}

// Every waiter must see the value that the previous holder committed.
func lockWaits() {
	const waiters, rounds = 4, 5
	done := make(chan error)
	for range waiters {
		go func() {
			for range rounds {
				txn := pessimistic.begin()
				values, err := lock(txn, key(34))
				check(err, "wait for a lock")
				check(txn.Set(key(34), append(slices.Clone(values[string(key(34))].Value), '+')), "set")
				done <- txn.Commit(ctx)
			}
		}()
	}
	for range waiters * rounds {
		check(<-done, "commit after a lock wait")
	}
	expectValue("the counter", now(), strings.Repeat("+", waiters*rounds), key(34))
}

// Each transaction holds a key in one region and waits for the key in the next.
func deadlock() {
	keys := spread(35)
	var txns []*txnkv.KVTxn
	for _, key := range keys {
		txn := pessimistic.begin()
		set(txn, "v", key)
		txns = append(txns, txn)
	}
	done := make(chan error)
	for i, txn := range txns {
		go func() {
			_, err := lock(txn, keys[(i+1)%regions])
			check(txn.Rollback(), "rollback")
			done <- err
		}()
	}
	victims := 0
	for range txns {
		var found *tikverr.ErrDeadlock
		if err := <-done; errors.As(err, &found) {
			victims++
		} else {
			check(err, "lock after the deadlock")
		}
	}
	expect(victims > 0 && victims < regions, "the deadlock had %d victims", victims)
}
