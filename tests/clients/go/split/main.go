// Splits and scatters regions as applications do before a bulk load. The arguments are the PD addresses.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/tikv/client-go/v2/txnkv"
)

func main() {
	client, err := txnkv.NewClient(os.Args[1:])
	if err != nil {
		log.Fatal(err)
	}
	keys := make([][]byte, 40)
	for i := range keys {
		keys[i] = fmt.Appendf(nil, "key%02d", i)
	}
	ctx := context.Background()
	regions, err := client.SplitRegions(ctx, keys, true, nil)
	if err != nil {
		log.Fatal(err)
	}
	for _, region := range regions {
		if err := client.WaitScatterRegionFinish(ctx, region, 0); err != nil {
			log.Fatal(err)
		}
	}
}
