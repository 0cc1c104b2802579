package main

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"sort"
	"strings"
	"sync"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/txnkv"
)

// Undetermined commits are rare, so the search for their timestamps is also tested on this many
// acknowledged ones.
const searchChecks = 5

// entry is a transaction that was or may have been committed.
type entry struct {
	// 0 while the outcome is undetermined.
	CommitTS uint64 `json:"commit_ts"`
	// An empty value is a deletion.
	Writes  map[string]string `json:"writes"`
	startTS uint64
	// A key that only this transaction writes, so that no later one can hide its loss.
	receipt string
}

// ledger runs the bank, and then writes all commits to the file that LEDGER names. There is no
// auditor, whose reads would resolve locks and order commits for a backup that fails to do so.
func ledger() {
	var entries []entry
	var mutex sync.Mutex
	runBank(func(txn *txnkv.KVTxn, payer int, writes map[string]string) error {
		// These keys share the payer's region, which 1PC needs.
		e := entry{Writes: writes, startTS: txn.StartTS()}
		e.receipt = fmt.Sprintf("%s/%d", account(payer), e.startTS)
		writes[e.receipt] = "paid"
		// A deletion, a short value, or one that is stored apart from its commit record.
		writes[fmt.Sprintf("%s/memo", account(payer))] = strings.Repeat(e.receipt, 7*rand.N(3))
		txn.SetCommitCallback(func(info string, err error) {
			if err == nil {
				check(json.Unmarshal([]byte(info), &e), "the commit's description")
			}
		})
		err := commitWrites(txn, payer, writes)
		expect(err != nil || e.CommitTS != 0, "a commit has no timestamp")
		if err == nil || tikverr.IsErrorUndetermined(err) {
			mutex.Lock()
			defer mutex.Unlock()
			entries = append(entries, e)
		}
		return err
	})

	end, undetermined := now(), 0
	var commits []entry
	for i, e := range entries {
		if e.CommitTS == 0 {
			undetermined++
			if e.CommitTS = e.searchCommit(end); e.CommitTS > end {
				continue
			}
		} else if i < searchChecks {
			found := e.searchCommit(end)
			expect(found == e.CommitTS, "the commit at %d is visible from %d", e.CommitTS, found)
		}
		commits = append(commits, e)
	}
	text, err := json.Marshal(commits)
	check(err, "encode the ledger")
	check(os.WriteFile(os.Getenv("LEDGER"), text, 0o600), "write the ledger")
	fmt.Printf("recorded %d commits; %d outcomes were undetermined\n", len(commits), undetermined)
}

// searchCommit returns the first timestamp at which the receipt exists, or else end + 1.
func (e entry) searchCommit(end uint64) uint64 {
	return e.startTS + uint64(sort.Search(int(end-e.startTS)+1, func(offset int) bool {
		_, err := get(client.GetSnapshot(e.startTS+uint64(offset)), []byte(e.receipt))
		if !tikverr.IsErrNotFound(err) {
			check(err, "get %s", e.receipt)
		}
		return err == nil
	}))
}
