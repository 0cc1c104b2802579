package main

import (
	"strconv"
	"strings"
	"time"

	"github.com/tikv/client-go/v2/tikv"
)

// The client polls this etcd key, and refuses all reads if that has failed for 100 seconds.
func savedSafePoint() uint64 {
	text, err := client.GetSafePointKV().Get(tikv.GcSavedSafePoint)
	check(err, "read the safe point from etcd")
	if text == "" {
		return 0
	}
	point, err := strconv.ParseUint(text, 10, 64)
	check(err, "the safe point")
	return point
}

func garbageCollection() {
	keys := spread(40)
	optimistic.write("collected", keys...)
	collected := now()
	optimistic.write("held", keys...)
	held := now()
	optimistic.write("current", keys...)
	// The client's GC call resolves older locks that have expired.
	abandoned := committer("abandoned", shortTTL, keys)
	check(abandoned.PrewriteAllMutations(ctx), "prewrite")
	waitForExpiry(abandoned.GetStartTS(), shortTTL)

	hold := func(seconds int64, point uint64) uint64 {
		lowest, err := client.GetPDClient().UpdateServiceGCSafePoint(ctx, "backup", seconds, point)
		check(err, "service safe point")
		return lowest
	}
	expect(hold(3600, held) <= held, "the service safe point was refused")
	target := now()
	accepted, err := client.GC(ctx, target)
	check(err, "GC")
	expect(accepted == target, "GC to %d returned %d", target, accepted)
	eventually("the safe point to reach the service's", func() bool { return savedSafePoint() >= held })
	expect(savedSafePoint() == held, "the safe point passed the service's")
	expectValue("at the service safe point", held, "held", keys...)

	hold(0, 0)
	eventually("the safe point to reach the target", func() bool { return savedSafePoint() >= target })
	expect(hold(3600, held) > held, "a service safe point was accepted too late")
	eventually("an old read to fail", func() bool {
		value, err := get(client.GetSnapshot(collected), keys[0])
		expect(err != nil || string(value) == "collected", "an old read returned %q", value)
		expect(err == nil || strings.Contains(err.Error(), "safe point"), "an old read: %v", err)
		return err != nil
	})
	if isSoak {
		// Long enough for the client to notice if its own polling fails.
		time.Sleep(tikv.GcSafePointCacheInterval)
	}
	expectValue("after GC", now(), "current", keys...)
	optimistic.write("later", keys...)
}
