package main

import (
	"context"
	"errors"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

// Calls with which this client would tear, block or abort a transaction if the store trusted it, and
// calls that the store does not support. Each is a command of the program.
var misuses = map[string]func(){
	"cleanup":        cleanupAfterCommit,
	"leftover":       leftoverPessimisticLock,
	"cancelled-wait": cancelledWait,
	"crossed":        crossedCommits,
	"gc":             gcDuringTransactions,
	"unsupported":    unsupportedOptions,
	"reverse-scan":   unboundedReverseScan,
}

func runMisuse(name string) {
	run, found := misuses[name]
	expect(found, "unknown command %q", name)
	// No lock expires, so a lock that is left behind cannot go unnoticed.
	atomic.StoreUint64(&transaction.ManagedLockTTL, longTTL)
	run()
}

// writeOld also waits for the secondary keys, which the client commits in the background.
func writeOld(keys ...[]byte) {
	optimistic.write("old", keys...)
	expectValue("before", now(), "old", keys...)
}

// The client rolls back after a commit that ends with a region error, although it may have taken effect.
func cleanupAfterCommit() {
	keys := spread(50)
	for _, async := range []bool{false, true} {
		writeOld(keys...)
		steps := committer("new", longTTL, keys)
		if async {
			steps.SetUseAsyncCommit()
		}
		check(steps.PrewriteAllMutations(ctx), "prewrite")
		expect(steps.IsAsyncCommit() == async, "fell back from async commit")
		steps.SetCommitTS(now())
		if async {
			// A reader has found all locks, and commits the key that it needs.
			steps.SetCommitTS(steps.GetMinCommitTS())
			steps.SetPrimaryKey(keys[1])
		}
		check(steps.CommitMutations(ctx), "commit one key")
		steps.SetPrimaryKey(keys[0])
		err := steps.CleanupMutations(ctx)
		expectValue("after a rollback of a committed transaction", now(), "new", keys...)
		expect(err != nil, "the rollback of a committed transaction succeeded")
	}
}

// A leftover lock names a former primary key. The GC of v2.0.7 takes its expiry for the transaction's outcome.
func leftoverPessimisticLock() {
	keys, leftover := spread(52), key(keysPerRegion+51)
	for name, resolve := range map[string]func(){
		"a write": func() { pessimistic.write("v", leftover) },
		"GC": func() {
			_, err := client.GC(ctx, now())
			check(err, "GC")
		},
	} {
		writeOld(keys...)
		steps := committer("new", longTTL, keys)
		check(steps.PrewriteAllMutations(ctx), "prewrite")
		leavePessimisticLock(steps.GetStartTS(), leftover)
		steps.SetCommitTS(now())
		check(steps.CommitMutations(ctx), "commit the primary key")
		waitForExpiry(steps.GetStartTS(), shortTTL)
		resolve()
		expectValue("after "+name+" met a leftover lock", now(), "new", keys...)
	}
}

func leavePessimisticLock(start uint64, key []byte) {
	backoff := tikv.NewBackofferWithVars(ctx, int(hangTime.Milliseconds()), nil)
	eventually("a leftover lock", func() bool {
		place, err := client.GetRegionCache().LocateKey(backoff, key)
		check(err, "locate")
		request := tikvrpc.NewRequest(tikvrpc.CmdPessimisticLock, &kvrpcpb.PessimisticLockRequest{
			Mutations:    []*kvrpcpb.Mutation{{Op: kvrpcpb.Op_PessimisticLock, Key: key}},
			PrimaryLock:  key,
			StartVersion: start,
			ForUpdateTs:  now(),
			LockTtl:      shortTTL,
		})
		response, err := client.SendReq(backoff, request, place.Region, hangTime)
		check(err, "lock")
		locked := response.Resp.(*kvrpcpb.PessimisticLockResponse)
		expect(len(locked.Errors) == 0, "lock: %v", locked.Errors)
		return locked.RegionError == nil
	})
}

// The client cannot cancel a request on its shared stream. It sends the rollback with the cancelled
// context too, so that the store usually hears nothing.
func cancelledWait() {
	contested := key(53)
	holder := pessimistic.begin()
	set(holder, "holder", contested)
	var waiter *txnkv.KVTxn
	eventually("a wait to be cancelled", func() bool {
		waiter = pessimistic.begin()
		defer func() { check(waiter.Rollback(), "rollback") }()
		return cancelWait(waiter, contested)
	})
	check(holder.Rollback(), "rollback")
	eventually("the wait to end", func() bool { return !isWaiting(waiter) })

	next := pessimistic.begin()
	check(tryLock(next, kv.LockNoWait, contested), "lock after a cancelled wait")
	check(next.Rollback(), "rollback")
}

// cancelWait cancels a lock request while it waits in the store. It returns false if the wait timed out first.
func cancelWait(txn *txnkv.KVTxn, key []byte) bool {
	// One wait in the store, so that no repeated request can be in flight at the cancellation.
	const waitMillis = 1000
	cancellable, cancel := context.WithCancel(ctx)
	done := make(chan error, 1)
	go func() { done <- txn.LockKeys(cancellable, kv.NewLockCtx(now(), waitMillis, time.Now()), key) }()
	eventually("a wait", func() bool { return len(done) > 0 || isWaiting(txn) })
	cancel()
	return errors.Is(<-done, context.Canceled)
}

func isWaiting(txn *txnkv.KVTxn) bool {
	for _, node := range os.Args[3:] {
		request := tikvrpc.NewRequest(tikvrpc.CmdLockWaitInfo, &kvrpcpb.GetLockWaitInfoRequest{})
		response, err := client.GetTiKVClient().SendRequest(ctx, node, request, hangTime)
		check(err, "list the waiters")
		for _, entry := range response.Resp.(*kvrpcpb.GetLockWaitInfoResponse).Entries {
			if entry.Txn == txn.StartTS() {
				return true
			}
		}
	}
	return false
}

// Set takes no lock, so each commit meets the other transaction's pessimistic lock.
func crossedCommits() {
	for _, keys := range [][][]byte{spread(54)[:2], {key(55), key(56)}} {
		names := []string{"older", "younger"}
		var txns []*txnkv.KVTxn
		for i, name := range names {
			txn := pessimistic.begin()
			set(txn, name, keys[i])
			check(txn.Set(keys[1-i], []byte(name)), "set")
			txns = append(txns, txn)
		}
		limited, cancel := context.WithTimeout(ctx, hangTime)
		done := make(chan error)
		go func() { done <- txns[1].Commit(limited) }()
		errs := []error{txns[0].Commit(limited), <-done}
		cancel()
		winner := 0
		if errs[0] != nil {
			winner = 1
		}
		expect(errs[winner] == nil && tikverr.IsErrWriteConflict(errs[1-winner]), "crossed commits: %v", errs)
		expectValue("after crossed commits", now(), names[winner], keys...)
	}
}

// startGC checks that GC waits. It returns a channel with GC's result.
func startGC() <-chan error {
	target, done := now(), make(chan error, 1)
	go func() {
		_, err := client.GC(ctx, target)
		done <- err
	}()
	select {
	case err := <-done:
		expect(false, "GC did not wait for a live transaction: %v", err)
	case <-time.After(500 * time.Millisecond):
	}
	return done
}

// GC asks the store to roll back every older transaction, whether it is alive or not.
func gcDuringTransactions() {
	keys := spread(57)
	hold := func(seconds int64, point uint64) {
		_, err := client.GetPDClient().UpdateServiceGCSafePoint(ctx, "live", seconds, point)
		check(err, "service safe point")
	}
	hold(3600, now())
	defer hold(0, 0)

	txn := pessimistic.begin()
	set(txn, "pessimistic", keys...)
	collected := startGC()
	for _, key := range keys {
		err := tryLock(pessimistic.begin(), kv.LockNoWait, key)
		expect(errors.Is(err, tikverr.ErrLockAcquireFailAndNoWaitSet),
			"GC released the lock on %s: %v", key, err)
	}
	check(txn.Commit(ctx), "commit during GC")
	check(<-collected, "GC")
	expectValue("after GC", now(), "pessimistic", keys...)

	for _, async := range []bool{false, true} {
		writeOld(keys...)
		steps := committer("new", longTTL, keys)
		if async {
			steps.SetUseAsyncCommit()
		}
		check(steps.PrewriteMutations(ctx, steps.MutationsOfKeys(keys[:2])), "prewrite")
		collected := startGC()
		check(steps.PrewriteMutations(ctx, steps.MutationsOfKeys(keys[2:])), "prewrite during GC")
		steps.SetCommitTS(now())
		check(steps.CommitMutations(ctx), "commit during GC")
		check(<-collected, "GC")
		expectValue("after GC", now(), "new", keys...)
	}

	abandoned := committer("abandoned", 1000, keys)
	check(abandoned.PrewriteAllMutations(ctx), "prewrite")
	_, err := client.GC(ctx, now())
	check(err, "GC right after a transaction was abandoned")
	expectValue("after GC", now(), "new", keys...)
}

func unsupportedOptions() {
	refused := func(what string, err error) {
		expect(err != nil && strings.Contains(err.Error(), "supported"), "%s: %v", what, err)
	}
	snapshot := client.GetSnapshot(now())
	snapshot.SetIsolationLevel(txnkv.RCCheckTS)
	_, err := get(snapshot, key(58))
	refused("RCCheckTS", err)

	txn := pessimistic.begin()
	txn.StartAggressiveLocking()
	refused("fair locking", tryLock(txn, kv.LockNoWait, key(58)))
	txn.CancelAggressiveLocking(ctx)

	// A shared lock cannot be the first one.
	check(tryLock(txn, kv.LockNoWait, key(59)), "lock")
	if options := kv.NewLockCtx(now(), kv.LockNoWait, time.Now()); share(options) {
		refused("a shared lock", txn.LockKeys(ctx, options, key(60)))
	}
	check(txn.Rollback(), "rollback")
}

// Without an upper bound the client asks the first region. A region error would make it retry for minutes.
func unboundedReverseScan() {
	writeOld(spread(61)...)
	keys, _ := scan(client.GetSnapshot(now()), nil, nil, true)
	expect(len(keys) == 0, "an unbounded reverse scan returned %q", keys)
}
