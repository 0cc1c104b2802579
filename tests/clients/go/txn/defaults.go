package main

import (
	"bufio"
	"fmt"
	"os"
	"time"
)

// defaults commits and reads one key in each region for every input line. The client has its
// default settings, and no failed call is repeated.
func defaults() {
	for round, input := 0, bufio.NewScanner(os.Stdin); input.Scan() && input.Text() != "stop"; round++ {
		begun := time.Now()
		optimistic.write(input.Text(), spread(round)...)
		expectValue("a committed key", now(), input.Text(), spread(round)...)
		fmt.Println("committed in", time.Since(begun))
	}
}
