package main

import (
	"bufio"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	// The test splits regions between them.
	accounts       = 40
	openingBalance = 100
	// Successes of each worker between two lines "progress".
	stepsPerReport = 5
)

// The highest version of each account whose commit was acknowledged.
var acknowledged [accounts]atomic.Int64

func account(number int) []byte {
	return fmt.Appendf(nil, "account-%02d", number)
}

func parse(value []byte) (balance, version int64) {
	_, err := fmt.Sscan(string(value), &balance, &version)
	check(err, "the account %q", value)
	return balance, version
}

// commitFunc ends a transaction whose writes include the payer's account. An empty value deletes its key.
type commitFunc func(txn *txnkv.KVTxn, payer int, writes map[string]string) error

func commitWrites(txn *txnkv.KVTxn, _ int, writes map[string]string) error {
	for key, value := range writes {
		if value == "" {
			check(txn.Delete([]byte(key)), "delete")
		} else {
			check(txn.Set([]byte(key), []byte(value)), "set")
		}
	}
	return txn.Commit(ctx)
}

func bank() {
	runBank(commitWrites, audit)
	audit()
	fmt.Println("the total is unchanged")
}

// runBank runs a worker for each of the steps, and a teller for each mode. It prints "progress" when
// all have made some, and does so again for each input line "progress".
func runBank(commit commitFunc, steps ...func() bool) {
	opening := map[string]string{}
	for number := range accounts {
		opening[string(account(number))] = fmt.Sprint(openingBalance, 0)
	}
	check(commit(optimistic.begin(), 0, opening), "open the accounts")
	for _, m := range modes {
		steps = append(steps, func() bool { return transfer(m, commit) })
	}
	var stop, reporting atomic.Bool
	var workers sync.WaitGroup
	missing := make([]atomic.Int64, len(steps))
	for i, step := range steps {
		workers.Go(func() {
			for !stop.Load() {
				if reporting.Load() && missing[i].Load() <= 0 {
					// On a slow machine, the others could starve otherwise.
					time.Sleep(pollTime)
				} else if step() {
					missing[i].Add(-1)
				}
			}
		})
	}
	for input := bufio.NewScanner(os.Stdin); input.Text() != "stop"; {
		for i := range missing {
			missing[i].Store(stepsPerReport)
		}
		reporting.Store(true)
		for i := range missing {
			eventually(fmt.Sprint("progress of worker ", i), func() bool { return missing[i].Load() <= 0 })
		}
		reporting.Store(false)
		fmt.Println("progress")
		expect(input.Scan(), "the input ended without a stop")
	}
	stop.Store(true)
	workers.Wait()
}

// audit checks that a snapshot has the opening total and every commit acknowledged before it.
func audit() bool {
	var oldest [accounts]int64
	for number := range oldest {
		oldest[number] = acknowledged[number].Load()
	}
	_, values := scan(client.GetSnapshot(now()), account(0), account(accounts), rand.N(2) == 0)
	expect(len(values) == accounts, "the audit found %d accounts", len(values))
	var total int64
	for number, value := range values {
		balance, version := parse(value)
		expect(version >= oldest[number], "account %d has version %d after %d", number, version, oldest[number])
		total += balance
	}
	expect(total == accounts*openingBalance, "the total is %d: %q", total, values)
	return true
}

func transfer(m mode, commit commitFunc) bool {
	from := rand.N(accounts)
	// Neighbours often share a region, which 1PC needs.
	pair := [2]int{from, (from + 1 + rand.N(5)) % accounts}
	amount := rand.Int64N(openingBalance)
	txn := m.begin()
	var versions [2]int64
	writes := map[string]string{}
	for i, number := range pair {
		value, err := readForUpdate(txn, account(number))
		if err != nil {
			expectTransient(m, err)
			check(txn.Rollback(), "rollback")
			return false
		}
		balance, version := parse(value)
		amount, versions[i] = -amount, version+1
		writes[string(account(number))] = fmt.Sprint(balance+amount, versions[i])
	}
	if err := commit(txn, from, writes); err != nil {
		expectTransient(m, err)
		return false
	}
	for i, number := range pair {
		highest := &acknowledged[number]
		for known := highest.Load(); known < versions[i]; known = highest.Load() {
			highest.CompareAndSwap(known, versions[i])
		}
	}
	return true
}

func readForUpdate(txn *txnkv.KVTxn, key []byte) ([]byte, error) {
	if !txn.IsPessimistic() {
		return get(txn.GetSnapshot(), key)
	}
	values, err := lock(txn, key)
	return values[string(key)].Value, err
}

// expectTransient fails unless contention or a lost node explains the error.
func expectTransient(m mode, err error) {
	var deadlock *tikverr.ErrDeadlock
	expect(tikverr.IsErrWriteConflict(err) || errors.As(err, &deadlock) ||
		tikverr.IsErrorUndetermined(err) || strings.Contains(err.Error(), "TxnLockNotFound"),
		"%v: transfer: %v", m, err)
}
