//go:build v207

package main

import (
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
)

// The calls whose signatures differ between versions of the client.

func get(snapshot *txnkv.KVSnapshot, key []byte) ([]byte, error) {
	return snapshot.Get(ctx, key)
}

func batchGet(snapshot *txnkv.KVSnapshot, keys [][]byte) (map[string][]byte, error) {
	return snapshot.BatchGet(ctx, keys)
}

// This version has no lower bound.
func iterReverse(snapshot *txnkv.KVSnapshot, _, end []byte) (tikv.Iterator, error) {
	return snapshot.IterReverse(end)
}

// This version has no shared locks.
func share(*kv.LockCtx) bool {
	return false
}
