package main

import (
	"context"
	"flag"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
	"github.com/tikv/client-go/v2/txnkv"
)

// lossy executes the first commit, but loses its response.
type lossy struct {
	tikv.Client
	lost, readAgain atomic.Bool
}

func (c *lossy) SendRequest(ctx context.Context, addr string, request *tikvrpc.Request,
	timeout time.Duration) (*tikvrpc.Response, error) {
	response, err := c.Client.SendRequest(ctx, addr, request, timeout)
	if request.Type == tikvrpc.CmdGet && c.lost.Load() {
		c.readAgain.Store(true)
	}
	if err != nil || request.Type != tikvrpc.CmdCommit || c.lost.Swap(true) {
		return response, err
	}
	fmt.Println("lost a response")
	return nil, context.Canceled // The client would resend after any other error.
}

// The arguments are those of main. The caller checks the balances.
func TestUnknownOutcome(t *testing.T) {
	if flag.NArg() < 2 {
		t.Fatal("expected the arguments ID HOST:PORT...")
	}
	client, err := txnkv.NewClient(flag.Args()[1:])
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	connection := &lossy{Client: client.GetTiKVClient()}
	client.SetTiKVClient(connection)
	if err := transfer(context.Background(), client, flag.Arg(0)); err != nil {
		t.Fatal(err)
	}
	if !connection.readAgain.Load() {
		t.Fatal("the transfer was not repeated")
	}
	fmt.Println("transfer: paid")
}
