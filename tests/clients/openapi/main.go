// Uses the client that tests/http_api/generated.py generates: main URL PREFIX.
package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"reflect"

	c "github.com/GIT_USER_ID/GIT_REPO_ID"
)

const space, value = "DEFAULT", "\xff\x00"

func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func body[T any](result T, _ *http.Response, err error) T { return must(result, err) }

func equal(found, expected any) {
	if !reflect.DeepEqual(found, expected) {
		panic(fmt.Sprintf("%#v instead of %#v", found, expected))
	}
}

// The generated client sends and returns values as files.
func upload() *os.File {
	equal(os.WriteFile("value", []byte(value), 0o600), nil)
	return must(os.Open("value"))
}

func download(file *os.File) string {
	defer os.Remove(file.Name())
	return string(must(io.ReadAll(file)))
}

func text(s string) c.Bytes { return c.StringAsBytes(&s) }

func main() {
	config, prefix, ctx := c.NewConfiguration(), os.Args[2], context.Background()
	config.Servers[0].URL = os.Args[1]
	api := c.NewAPIClient(config).DefaultAPI

	key := prefix + "a/../b"
	must(api.TxnPutByQuery(ctx).Key(key).Keyspace(space).IfNoneMatch("*").Body(upload()).Execute())
	equal(download(body(api.TxnGetByQuery(ctx).Key(key).Keyspace(space).Execute())), value)
	must(api.KvPut(ctx, prefix).Keyspace(space).Body(upload()).Execute())
	equal(download(body(api.KvGet(ctx, prefix).Keyspace(space).Execute())), value)

	txn := api.Txn(ctx).Keyspace(space)
	read := c.NewTxnRead([]c.Bytes{text(key), text(prefix + "text")})
	items := body(txn.TxnRequest(c.TxnReadAsTxnRequest(read)).Execute()).Items
	equal(items[0].GetValue().Hex.Hex, "ff00")
	equal(items[1].Value.Get() == nil && items[1].Version.Get() == nil, true)

	write := c.TxnWrite{Put: make([]c.Put, 2)}
	write.Put[0].SetKey(text(prefix + "text"))
	write.Put[0].SetValue(text("é"))
	write.Put[1].SetKey(text(prefix + "binary"))
	write.Put[1].SetValue(c.HexAsBytes(c.NewHex("fe01")))
	for _, item := range items {
		check := c.VersionCheck{Version: item.Version}
		check.SetKey(item.GetKey())
		write.Check = append(write.Check, c.VersionCheckAsCheck(&check))
	}
	txn = txn.TxnRequest(c.TxnWriteAsTxnRequest(&write))
	version := body(txn.Execute()).Version
	_, response, err := txn.Execute()
	equal(response.StatusCode, 412)
	problem := err.(*c.GenericOpenAPIError).Model().(c.Problem)
	equal(problem.Code, "check-failed")
	equal(problem.Failed, []int32{1})
	equal(problem.Current[0].GetValue(), text("é"))
	equal(problem.Current[0].GetVersion(), version)

	page := body(api.TxnScan(ctx).Keyspace(space).Prefix(prefix).Execute())
	equal(len(page.Items), 3)
	equal(page.Next.Get() == nil, true)
}
