package main

import (
	"flag"
	"fmt"
	"math/rand"

	v3 "go.etcd.io/etcd/client/v3"
)

var existing = flag.Int("existing", 0, "how many of the objects an earlier run of grow has created")

// etcd keeps its latest entries in memory, and takes a snapshot after this many. Unless as many small
// ones follow the transactions, its memory and its restart show their size instead of the store's.
const snapshotEntries = 10_000

// scatteredKey maps consecutive numbers to distinct keys in random order. Each step is reversible.
func scatteredKey(i int) string {
	mixed := uint32(i) * 2654435761
	mixed = (mixed ^ mixed>>16) * 2246822519
	return fmt.Sprintf("/registry/objects/%010d", mixed^mixed>>13)
}

// grow creates the missing objects, and returns their rate.
func grow() result {
	found := parallel("", 4, (*objects-*existing)/txnPuts, func(c *v3.Client, i int) {
		putMany(c, func(j int) string { return scatteredKey(*existing + i*txnPuts + j) })
	})
	found.Value *= txnPuts
	return found
}

func putScattered(c *v3.Client, _ int) {
	value(c.Put(ctx, scatteredKey(rand.Intn(*objects)), pod[:256]))
}

func getOrPutScattered(c *v3.Client, i int) {
	if i%2 == 0 {
		expect("keys found", len(value(c.Get(ctx, scatteredKey(rand.Intn(*objects)))).Kvs), 1)
	} else {
		putScattered(c, i)
	}
}
