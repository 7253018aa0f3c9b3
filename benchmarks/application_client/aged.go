package main

import (
	"flag"
	"fmt"
	"math/rand"
	"slices"
	"sync"
	"time"

	v3 "go.etcd.io/etcd/client/v3"
)

var (
	valueBytes = flag.Int("value-bytes", 256, "the size of the values that overwrite the objects")
	rate       = flag.Int("rate", 0, "overwrite this many objects a second, instead of as many as possible")
)

func putObject(c *v3.Client, i int) error {
	_, err := c.Put(ctx, fmt.Sprintf("%sobject-%07d", pods, i), pod[:*valueBytes])
	return err
}

// overwrite puts random objects for -duration.
func overwrite() {
	if *rate == 0 {
		overGRPC("puts", func(c *v3.Client, _ int) error { return putObject(c, rand.Intn(*objects)) })
		return
	}
	// A latency counts from the scheduled time, so a pause delays every put that was due during it.
	latencies := make([]time.Duration, int(duration.Seconds()*float64(*rate)))
	var group sync.WaitGroup
	start := time.Now()
	for i := range latencies {
		due := start.Add(time.Duration(i) * time.Second / time.Duration(*rate))
		time.Sleep(time.Until(due))
		group.Go(func() {
			check(putObject(clients[i%len(clients)], rand.Intn(*objects)))
			latencies[i] = time.Since(due)
		})
	}
	group.Wait()
	slices.Sort(latencies)
	report(result{
		Name:     fmt.Sprintf("99th percentile at %d puts a second", *rate),
		Unit:     "ms",
		Value:    1000 * latencies[len(latencies)*99/100].Seconds(),
		Requests: int64(len(latencies)),
	})
}
