package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"sync"
	"time"

	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	pods       = "/registry/pods/"
	namespaces = 200
	steps      = 20 // "create" and "grant" add their objects and leases in this many slices
)

var (
	revisions []int64 // the last revision of each object
	leases    []v3.LeaseID
	sessions  []*concurrency.Session
)

// ---- objects ----

func namespace(i int) string {
	return fmt.Sprintf("%steam-%03d/", pods, i%namespaces)
}

func objectKey(i int) string {
	return fmt.Sprintf("%sweb-%08x", namespace(i), uint32(i)*2654435761)
}

// writeObject creates or updates an object with the transaction that Kubernetes uses.
func writeObject(c *v3.Client, i int) {
	key := objectKey(i)
	response := value(c.Txn(ctx).
		If(v3.Compare(v3.ModRevision(key), "=", revisions[i])).
		Then(v3.OpPut(key, pod)).
		Else(v3.OpGet(key)).
		Commit())
	if !response.Succeeded {
		log.Fatalf("the comparison failed for %s", key)
	}
	revisions[i] = response.Header.Revision
}

func createObjects(count int) result {
	first := len(revisions)
	revisions = append(revisions, make([]int64, count)...)
	return parallel("create objects", 64, count, func(c *v3.Client, i int) { writeObject(c, first+i) })
}

func getObject(c *v3.Client, _ int) {
	expect("objects found", len(value(c.Get(ctx, objectKey(rand.Intn(*objects)))).Kvs), 1)
}

func shrinkObject(c *v3.Client, _ int) {
	value(c.Put(ctx, objectKey(rand.Intn(*objects)), pod[:256]))
}

func deleteObjects() result {
	return timed("delete all objects by prefix", func() {
		expect("objects deleted", int(value(clients[0].Delete(ctx, pods, v3.WithPrefix())).Deleted), *objects)
	})
}

// ---- lists ----

func listInPages() {
	from, end, listed, revision := pods, v3.GetPrefixRangeEnd(pods), 0, int64(0)
	for {
		page := value(clients[0].Get(ctx, from, v3.WithRange(end), v3.WithLimit(10_000), v3.WithRev(revision)))
		if listed += len(page.Kvs); !page.More {
			break
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
	expect("objects listed", listed, *objects)
}

func listNamespaces() result {
	size := *objects / namespaces
	return repeat(fmt.Sprintf("list a namespace of %d objects", size), 8, func(c *v3.Client, _ int) {
		expect("objects listed", len(value(c.Get(ctx, namespace(rand.Int()), v3.WithPrefix())).Kvs), size)
	})
}

func listKeys() {
	expect("keys listed", len(value(clients[0].Get(ctx, pods, v3.WithPrefix(), v3.WithKeysOnly())).Kvs), *objects)
}

func firstKeyAndCount() {
	for range 10 {
		put("/other") // so that no count can be reused
		expect("keys counted", int(value(clients[0].Get(ctx, pods, v3.WithPrefix(), v3.WithLimit(1))).Count), *objects)
	}
}

// ---- watches ----

func replayWatch() result {
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	return timed(fmt.Sprintf("a watch replays %d events", *objects/2), func() {
		receive(clients[0].Watch(watching, pods, v3.WithPrefix(), v3.WithRev(firstRevision)), *objects/2)
	})
}

func resumeWatches() result {
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	prefix := fmt.Sprintf("/quiet/%d/", rand.Int())
	from := put(prefix+"key").Header.Revision - int64(*objects/2)
	return timed(fmt.Sprintf("200 quiet watches resume %d revisions back", *objects/2), func() {
		parallel("", 200, 200, func(c *v3.Client, _ int) {
			receive(c.Watch(watching, prefix, v3.WithPrefix(), v3.WithRev(from)), 1)
		})
	})
}

// receive waits for a number of events.
func receive(watch v3.WatchChan, events int) {
	for response := range watch {
		must(response.Err())
		if events -= len(response.Events); events <= 0 {
			return
		}
	}
	expect("events missing when the watch ended", events, 0)
}

// ---- leases ----

func grantLeases() result {
	first, count := len(leases), *objects/4/steps
	leases = append(leases, make([]v3.LeaseID, count)...)
	return parallel("grant a lease and put", 64, count, func(c *v3.Client, i int) {
		leases[first+i] = value(c.Grant(ctx, 600)).ID
		value(c.Put(ctx, fmt.Sprint("/members/", first+i), "x", v3.WithLease(leases[first+i])))
	})
}

// renewLeases uses a new client, because one that has renewed before sends on a running timer.
func renewLeases() result {
	c := connect(flag.Arg(0))
	defer c.Close()
	value(c.Get(ctx, "/probe"))
	return timed(fmt.Sprintf("one client renews %d leases", len(leases)), func() {
		var renewals []<-chan *v3.LeaseKeepAliveResponse
		for _, lease := range leases {
			renewals = append(renewals, value(c.KeepAlive(ctx, lease)))
		}
		for _, renewal := range renewals {
			if <-renewal == nil {
				log.Fatal("a lease was lost")
			}
		}
	})
}

// passMutex counts hand-overs only while all sessions contend, because a shorter queue is cheaper.
func passMutex() (found result) {
	for len(sessions) < 40 {
		sessions = append(sessions, value(concurrency.NewSession(clients[len(sessions)%len(clients)])))
	}
	name := fmt.Sprintf("/mutex/%d", rand.Int())
	contending, stop := context.WithCancel(ctx)
	defer stop()
	var start time.Time
	var holder sync.Mutex // guards start, handOvers and found
	handOvers := 0
	hold := func() {
		if !holder.TryLock() {
			log.Fatal("two sessions hold the mutex")
		}
		defer holder.Unlock()
		if start.IsZero() {
			for int(value(clients[0].Get(ctx, name+"/", v3.WithPrefix(), v3.WithCountOnly())).Count) < len(sessions) {
			}
			time.Sleep(50 * time.Millisecond) // the waiters still have to open their watches
			start = time.Now()
		} else if handOvers++; time.Since(start) >= duration {
			found = rateSince(start, "a mutex passed among 40 sessions", handOvers)
			stop()
		}
	}
	var group sync.WaitGroup
	for _, session := range sessions {
		group.Go(func() {
			mutex := concurrency.NewMutex(session, name)
			for err := mutex.Lock(contending); contending.Err() == nil; err = mutex.Lock(contending) {
				must(err)
				hold()
				must(mutex.Unlock(ctx))
			}
		})
	}
	group.Wait()
	return found
}
