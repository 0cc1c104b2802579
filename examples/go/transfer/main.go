// Moves 10 from Alice to Bob, at most once for each transfer ID:
//
//	go run ./transfer ID HOST:PORT...
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand"
	"os"
	"strconv"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	amount      = 10
	attemptsMax = 10
)

var errFunds = errors.New("insufficient funds")

// add changes a balance, which is stored as decimal text. A new account starts with 100.
func add(ctx context.Context, txn *txnkv.KVTxn, account string, change int) error {
	balance := 100
	entry, err := txn.Get(ctx, []byte(account))
	if err == nil {
		balance, err = strconv.Atoi(string(entry.Value))
	}
	if err != nil && !tikverr.IsErrNotFound(err) {
		return err
	}
	if balance+change < 0 {
		return errFunds
	}
	return txn.Set([]byte(account), []byte(strconv.Itoa(balance+change)))
}

// pay moves the money unless the receipt exists, so repeating it is safe.
func pay(ctx context.Context, client *txnkv.Client, receipt []byte) error {
	txn, err := client.Begin()
	if err != nil {
		return err
	}
	defer txn.Rollback() // No effect after Commit.
	if _, err := txn.Get(ctx, receipt); !tikverr.IsErrNotFound(err) {
		return err // nil if an earlier attempt has committed.
	}
	if err := errors.Join(
		add(ctx, txn, "account/alice", -amount),
		add(ctx, txn, "account/bob", amount),
		txn.Set(receipt, []byte("paid")),
	); err != nil {
		return err
	}
	return txn.Commit(ctx)
}

func transfer(ctx context.Context, client *txnkv.Client, id string) (err error) {
	for attempt := range attemptsMax {
		err = pay(ctx, client, []byte("receipt/"+id))
		if err == nil || errors.Is(err, errFunds) || errors.Is(err, strconv.ErrSyntax) {
			return err
		}
		// A conflict, or an unknown outcome such as ErrResultUndetermined.
		time.Sleep(time.Duration(rand.Intn(20<<attempt)) * time.Millisecond)
	}
	return fmt.Errorf("outcome unknown, repeat transfer %s later: %w", id, err)
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: transfer ID HOST:PORT...")
	}
	client, err := txnkv.NewClient(os.Args[2:])
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	switch err := transfer(context.Background(), client, os.Args[1]); {
	case err == nil:
		fmt.Println("transfer: paid")
	case errors.Is(err, errFunds):
		fmt.Println("transfer: insufficient funds")
	default:
		log.Fatal(err)
	}
}
