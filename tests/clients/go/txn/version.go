//go:build !v207

package main

import (
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
)

// The calls whose signatures differ between versions of the client.

func get(snapshot *txnkv.KVSnapshot, key []byte) ([]byte, error) {
	entry, err := snapshot.Get(ctx, key)
	return entry.Value, err
}

func batchGet(snapshot *txnkv.KVSnapshot, keys [][]byte) (map[string][]byte, error) {
	entries, err := snapshot.BatchGet(ctx, keys)
	values := make(map[string][]byte)
	for key, entry := range entries {
		values[key] = entry.Value
	}
	return values, err
}

func iterReverse(snapshot *txnkv.KVSnapshot, start, end []byte) (tikv.Iterator, error) {
	return snapshot.IterReverse(end, start)
}

// share asks for shared locks, and reports whether this version has them.
func share(options *kv.LockCtx) bool {
	options.InShareMode = true
	return true
}
