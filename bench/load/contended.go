package main

import (
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
)

// contended locks and increments one key. After a conflict, the same transaction asks again with a
// new timestamp, as TiDB does.
func contended(addresses []string) workload {
	client, err := txnkv.NewClient(addresses)
	check(err, "connect")
	key := fmt.Sprintf("counter%x", time.Now().UnixNano())
	var commits atomic.Int64
	increment := func() (before int64) {
		txn, err := client.Begin()
		check(err, "begin")
		txn.SetPessimistic(true)
		txn.SetEnable1PC(true)
		txn.SetEnableAsyncCommit(true)
		for {
			now, err := client.GetTimestamp(ctx)
			check(err, "get a timestamp")
			options := kv.NewLockCtx(now, lockWait.Milliseconds(), time.Now())
			options.InitReturnValues(1)
			if err = txn.LockKeys(ctx, options, []byte(key)); !tikverr.IsErrWriteConflict(err) {
				check(err, "lock")
				before, err = strconv.ParseInt("0"+string(options.Values[key].Value), 10, 64)
				check(err, "read the counter")
				break
			}
			conflicts.Add(1)
		}
		check(txn.Set([]byte(key), strconv.AppendInt(nil, before+1, 10)), "set")
		check(txn.Commit(ctx), "commit")
		commits.Add(1)
		return before
	}
	verify := func() {
		wanted := commits.Load()
		found := increment()
		expect(found == wanted, "the counter is %d after %d commits", found, wanted)
	}
	return workload{operate: func(int) { increment() }, verify: verify}
}
