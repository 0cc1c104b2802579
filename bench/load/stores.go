package main

import (
	"errors"
	"strings"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	// The same limit as in `strata bench`.
	attemptsMax = 64
	lockWait    = 10 * time.Second
)

// pairs maps keys to values. A key that does not exist is absent.
type pairs map[string][]byte

// store makes one attempt at a transaction, which reads the keys in one call and writes the pairs
// that change returns. It returns false after a conflict.
type store func(keys []string, change func(found pairs) pairs) bool

func (attempt store) transact(keys []string, change func(found pairs) pairs) {
	for range attemptsMax {
		if attempt(keys, change) {
			return
		}
		conflicts.Add(1)
	}
	expect(false, "a transaction conflicted %d times", attemptsMax)
}

func newStrata(addresses []string, pessimistic bool) store {
	client, err := txnkv.NewClient(addresses)
	check(err, "connect")
	return func(keys []string, change func(pairs) pairs) bool {
		txn, err := client.Begin()
		check(err, "begin")
		txn.SetPessimistic(pessimistic)
		txn.SetEnable1PC(true)
		txn.SetEnableAsyncCommit(true)
		txn.SetCommitCallback(func(info string, err error) {
			if err == nil && strings.Contains(info, `"txn_commit_mode":"1pc"`) {
				onePhaseCommits.Add(1)
			}
		})
		found, err := read(txn, keys)
		if err == nil {
			for key, value := range change(found) {
				check(txn.Set([]byte(key), value), "set")
			}
			err = txn.Commit(ctx)
		} else {
			check(txn.Rollback(), "roll back")
		}
		var deadlock *tikverr.ErrDeadlock
		if tikverr.IsErrWriteConflict(err) || errors.As(err, &deadlock) {
			return false
		}
		check(err, "transaction")
		return true
	}
}

// read returns the values of the keys, which a pessimistic transaction locks in the same call.
func read(txn *txnkv.KVTxn, names []string) (pairs, error) {
	keys := make([][]byte, len(names))
	for i, name := range names {
		keys[i] = []byte(name)
	}
	if !txn.IsPessimistic() {
		return txn.BatchGet(ctx, keys)
	}
	// The transaction has only just begun, so a newer timestamp would prevent few conflicts.
	options := kv.NewLockCtx(txn.StartTS(), lockWait.Milliseconds(), time.Now())
	options.InitReturnValues(len(keys))
	if err := txn.LockKeys(ctx, options, keys...); err != nil {
		return nil, err
	}
	found := pairs{}
	for key, returned := range options.Values {
		if len(returned.Value) > 0 {
			found[key] = returned.Value
		}
	}
	return found, nil
}

func newEtcd(addresses []string) store {
	client, err := clientv3.New(clientv3.Config{Endpoints: addresses, Logger: zap.NewNop()})
	check(err, "connect")
	return func(keys []string, change func(pairs) pairs) bool {
		var gets, puts []clientv3.Op
		for _, key := range keys {
			gets = append(gets, clientv3.OpGet(key))
		}
		response, err := client.Txn(ctx).Then(gets...).Commit()
		check(err, "read")
		found := pairs{}
		var unchanged []clientv3.Cmp
		for i, key := range keys {
			// A key that does not exist has revision 0.
			var revision int64
			for _, pair := range response.Responses[i].GetResponseRange().Kvs {
				found[key], revision = pair.Value, pair.ModRevision
			}
			unchanged = append(unchanged, clientv3.Compare(clientv3.ModRevision(key), "=", revision))
		}
		for key, value := range change(found) {
			puts = append(puts, clientv3.OpPut(key, string(value)))
		}
		response, err = client.Txn(ctx).If(unchanged...).Then(puts...).Commit()
		check(err, "compare and put")
		return response.Succeeded
	}
}
