// Runs transactions with the official Go client, as the test in the parent directory directs:
//
//	calls v1|v2 PD...      reads, writes, conflicts, locks and garbage collection, in every mode
//	bank v1|v2 PD...       transfers between accounts until told to stop
//	ledger v1|v2 PD...     the same, with a record of all commits: see ledger.go
//	defaults v1|v2 PD...   one transaction per input line, with the client's default settings
//	sharing v1|v2 PD...    one of two applications under access control: see sharing.go
//	MISUSE v1|v2 PD...     one of the cases in misuse.go
//
// If the environment names certificates, as it does for strata, connections use TLS.
// A line is printed for each step. The client logs to the same output.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	// Longest wait for one condition. It only detects a hang.
	hangTime = 2 * time.Minute
	pollTime = 20 * time.Millisecond
	// Five times the default retry budget, so that exhausting it means a hang.
	backoffWeight = 10
)

var (
	ctx    = context.Background()
	client *txnkv.Client
	// Only `make soak` may depend on the speed of the machine.
	isSoak = os.Getenv("STRATA_SOAK") != ""
)

// newClient applies the workaround in docs/clients.md: client-go does not retry its first timestamp
// request, which fails if region 1's leader moves.
func newClient(options ...txnkv.ClientOpt) (client *txnkv.Client) {
	var err error
	eventually("a connection", func() bool {
		client, err = txnkv.NewClient(os.Args[3:], options...)
		text := fmt.Sprint(err)
		return !strings.Contains(text, "context canceled") && !strings.Contains(text, "is not leader")
	})
	check(err, "connect")
	return client
}

func main() {
	expect(len(os.Args) > 3, "usage: %s calls|bank|ledger|defaults|sharing|MISUSE v1|v2 PD...", os.Args[0])
	if !isSoak && os.Args[1] != "defaults" {
		kv.DefaultVars.BackOffWeight = backoffWeight
		// A commit that takes longer than this window falls back to two phases.
		config.UpdateGlobal(func(conf *config.Config) { conf.TiKVClient.AsyncCommit.SafeWindow = hangTime })
	}
	if ca := os.Getenv("STRATA_SECURITY_CA_PATH"); ca != "" {
		files := config.NewSecurity(
			ca, os.Getenv("STRATA_SECURITY_CERT_PATH"), os.Getenv("STRATA_SECURITY_KEY_PATH"), nil)
		config.UpdateGlobal(func(conf *config.Config) { conf.Security = files })
	}
	var options []txnkv.ClientOpt
	if os.Args[2] == "v2" {
		options = append(options, txnkv.WithAPIVersion(kvrpcpb.APIVersion_V2))
	}
	client = newClient(options...)
	switch os.Args[1] {
	case "calls":
		calls()
	case "bank":
		bank()
	case "ledger":
		ledger()
	case "defaults":
		defaults()
	case "sharing":
		sharing()
	default:
		runMisuse(os.Args[1])
	}
	check(client.Close(), "close")
}

func calls() {
	for _, mode := range modes {
		readsAndWrites(mode)
		commitProtocol(mode)
		inserts(mode)
		conflicts(mode)
		fmt.Println("checked", mode)
	}
	for _, step := range []struct {
		name string
		run  func()
	}{
		// Before any heartbeat, which would hold the safe point back for a minute.
		{"garbage collection", garbageCollection},
		{"assertions", assertions},
		{"large transactions and range deletions", largeTransactions},
		{"live locks", liveLocks},
		{"abandoned locks", abandonedLocks},
		{"abandoned async commits", abandonedAsyncCommits},
		{"abandoned pessimistic locks", abandonedPessimisticLocks},
		{"lock options", lockOptions},
		{"lock waits", lockWaits},
		{"deadlock", deadlock},
	} {
		step.run()
		fmt.Println("checked", step.name)
	}
	fmt.Println("all transactions are correct")
}

func eventually(what string, holds func() bool) {
	for until := time.Now().Add(hangTime); !holds(); time.Sleep(pollTime) {
		expect(time.Now().Before(until), "waited %v for %s", hangTime, what)
	}
}

func check(err error, format string, words ...any) {
	if err != nil {
		fail("%s: %v", fmt.Sprintf(format, words...), err)
	}
}

func expect(holds bool, format string, words ...any) {
	if !holds {
		fail(format, words...)
	}
}

func fail(format string, words ...any) {
	fmt.Printf("failed: "+format+"\n", words...)
	os.Exit(1)
}
