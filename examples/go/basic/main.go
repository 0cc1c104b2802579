package main

import (
	"context"
	"fmt"
	"log"

	"github.com/tikv/client-go/v2/rawkv"
)

func main() {
	ctx := context.Background()
	client, err := rawkv.NewClientWithOpts(ctx, []string{"127.0.0.1:2379"})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	if err := client.Put(ctx, []byte("greeting"), []byte("hello")); err != nil {
		log.Fatal(err)
	}
	value, err := client.Get(ctx, []byte("greeting"))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("greeting: %s\n", value)
}
