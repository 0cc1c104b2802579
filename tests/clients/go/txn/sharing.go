package main

import (
	"bufio"
	"fmt"
	"os"
	"strings"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

// application holds a user's clients for API v1, or for one keyspace.
type application struct {
	raw  *rawkv.Client
	txns *txnkv.Client
}

// connect opens the keyspace with this name, or API v1 if the program runs with "v1".
func connect(keyspace string) application {
	rawOptions := []rawkv.ClientOpt{rawkv.WithSecurity(config.GetGlobalConfig().Security)}
	var txnOptions []txnkv.ClientOpt
	if os.Args[2] == "v2" {
		version := kvrpcpb.APIVersion_V2
		rawOptions = append(rawOptions, rawkv.WithAPIVersion(version), rawkv.WithKeyspace(keyspace))
		txnOptions = append(txnOptions, txnkv.WithAPIVersion(version), txnkv.WithKeyspace(keyspace))
	}
	raw, err := rawkv.NewClientWithOpts(ctx, os.Args[3:], rawOptions...)
	check(err, "connect the raw client")
	return application{raw, newClient(txnOptions...)}
}

// use writes and reads a key, raw and in a transaction. Either all four calls are allowed, or none.
func (a application) use(key []byte, allowed bool) {
	var rawValue, txnValue []byte
	settle("raw put", allowed, func() error { return a.raw.Put(ctx, key, []byte("raw")) })
	settle("commit", allowed, func() error {
		txn, err := a.txns.Begin()
		if err != nil {
			return err
		}
		check(txn.Set(key, []byte("txn")), "set")
		return txn.Commit(ctx)
	})
	settle("raw get", allowed, func() (err error) { rawValue, err = a.raw.Get(ctx, key); return })
	settle("get", allowed, func() (err error) { txnValue, err = get(a.txns.GetSnapshot(now()), key); return })
	if allowed {
		expectEqual("values", [][]byte{rawValue, txnValue}, [][]byte{[]byte("raw"), []byte("txn")})
	}
}

// settle repeats a call until it succeeds or is refused. A restart may leave a commit undetermined.
func settle(what string, allowed bool, call func() error) {
	eventually(what, func() bool {
		err := call()
		if err != nil && !strings.Contains(err.Error(), "permission denied") {
			fmt.Printf("%s: %v\n", what, err)
			return false
		}
		expect((err == nil) == allowed, "%s, allowed=%v: %v", what, allowed, err)
		return true
	})
}

// sharing runs as the user APPLICATION, beside the user NEIGHBOR. It writes one more key for each input
// line "write", and then checks its isolation.
func sharing() {
	user, neighbor := os.Getenv("APPLICATION"), os.Getenv("NEIGHBOR")
	own, foreign := connect(user), connect(neighbor)
	var written [][]byte
	for input := bufio.NewScanner(os.Stdin); input.Scan() && input.Text() == "write"; {
		key := fmt.Appendf(nil, "%s/%d", user, len(written))
		own.use(key, true)
		written = append(written, key)
		fmt.Println("done")
	}
	foreign.use([]byte(neighbor+"/0"), false)

	// The client splits before a large commit. It reports the cause only of a refusal that it does not retry.
	settle("split", false, func() error { _, err := own.txns.SplitRegions(ctx, written[:1], true, nil); return err })
	transaction.ConfigProbe{}.StorePreSplitDetectThreshold(1)
	transaction.ConfigProbe{}.StorePreSplitSizeThreshold(1)
	own.use(written[0], true)

	keys, _, err := own.raw.Scan(ctx, nil, nil, rawkv.MaxRawKVScanLimit)
	check(err, "raw scan")
	expectEqual("raw scan", keys, written)
	keys, _ = scan(own.txns.GetSnapshot(now()), nil, nil, false)
	expectEqual("scan", keys, written)
	target := now()
	accepted, err := own.txns.GC(ctx, target)
	check(err, "GC")
	expect(accepted == target, "GC to %d returned %d", target, accepted)
	fmt.Println("done")
}
