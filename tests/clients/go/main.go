// Uses the official Go client against a cluster, as the test beside it says:
//
//	calls PD...   every raw call, and the limits of keys and values
//	load PD...    puts and gets until told to stop, without an error and without a stale value
//	bench PD...   how many puts and gets are served in a second
//
// calls-router and calls-v2 make the same calls in another way: see options.go. Where the environment
// names certificates, as it does for strata, connections are under TLS.
// BACKOFF_WEIGHT sets the client's retry budget, in multiples of 20 seconds.
// A line is printed for each step. The client logs to the same output.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/rawkv"
)

func main() {
	if len(os.Args) < 3 {
		fail("usage: %s calls|load|bench PD...", os.Args[0])
	}
	if text := os.Getenv("BACKOFF_WEIGHT"); text != "" {
		weight, err := strconv.Atoi(text)
		check(err, "BACKOFF_WEIGHT")
		kv.DefaultVars.BackOffWeight = weight
	}
	ctx := context.Background()
	what, way, _ := strings.Cut(os.Args[1], "-")
	client, err := rawkv.NewClientWithOpts(ctx, os.Args[2:], append(options(way), security()...)...)
	check(err, "connect")
	defer client.Close()
	switch what {
	case "calls":
		calls(ctx, client)
	case "load":
		load(ctx, client)
	case "bench":
		bench(ctx, client)
	default:
		fail("there is no %q", os.Args[1])
	}
}

func security() []rawkv.ClientOpt {
	ca := os.Getenv("STRATA_SECURITY_CA_PATH")
	if ca == "" {
		return nil
	}
	files := config.NewSecurity(
		ca, os.Getenv("STRATA_SECURITY_CERT_PATH"), os.Getenv("STRATA_SECURITY_KEY_PATH"), nil)
	// The client asks by this one whether a store lives that did not answer.
	config.UpdateGlobal(func(conf *config.Config) { conf.Security = files })
	return []rawkv.ClientOpt{rawkv.WithSecurity(files)}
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
