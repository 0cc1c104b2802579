package main

import (
	"bufio"
	"fmt"
	"os"
	"time"
)

// defaults commits and reads one key in each region for every input line, except that the line
// "scan" runs sumValues. The client has its default settings, and no failed call is repeated.
func defaults() {
	for round, input := 0, bufio.NewScanner(os.Stdin); input.Scan() && input.Text() != "stop"; round++ {
		if input.Text() == "scan" {
			sumValues()
			continue
		}
		begun := time.Now()
		optimistic.write(input.Text(), spread(round)...)
		expectValue("a committed key", now(), input.Text(), spread(round)...)
		fmt.Println("committed in", time.Since(begun))
	}
}

// sumValues scans the keys that start with "key/", and prints the sum of all bytes of their values.
func sumValues() {
	_, values := scan(client.GetSnapshot(now()), []byte("key/"), []byte("key0"), false)
	sum := 0
	for _, value := range values {
		for _, b := range value {
			sum += int(b)
		}
	}
	fmt.Println("scanned", len(values), "values with the sum", sum)
}
