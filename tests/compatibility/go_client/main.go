// A program that relies on etcd's Go client to survive changes to its cluster.
//
// It keeps a busy watch, a quiet watch, two leases, a lock and an election, with a second contender
// waiting for each of the last two. Like most programs, it never recreates any of them: it exits
// with an error as soon as one ends.
//
// For each line "check" on standard input, it waits until its busy watch has seen new writes, and
// prints "ok". At the end of the input, it verifies that the quiet watch and the contenders work.
//
// usage: go_client CA_FILE USER PASSWORD ENDPOINT...
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const (
	leaseSeconds = 15
	patience     = 60 * time.Second
)

var (
	ctx          = context.Background()
	seenVersion  atomic.Int64
	failedWrites atomic.Int64
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect(caFile, user, password string, endpoints []string) *clientv3.Client {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(caFile)))
	return must(clientv3.New(clientv3.Config{
		Endpoints:        endpoints,
		AutoSyncInterval: time.Second,
		DialTimeout:      patience,
		TLS:              &tls.Config{RootCAs: roots},
		Username:         user,
		Password:         password,
		Logger:           zap.NewNop(),
	}))
}

// write keeps changing one key. A write may fail while a member stops.
func write(client *clientv3.Client) {
	for range time.Tick(20 * time.Millisecond) {
		limited, cancel := context.WithTimeout(ctx, patience)
		if _, err := client.Put(limited, "app/busy", ""); err != nil {
			failedWrites.Add(1)
			log.Print("a write failed: ", err)
		}
		cancel()
	}
}

// follow requires every version of the busy key, once and in order.
func follow(responses clientv3.WatchChan) {
	for response := range responses {
		must(0, response.Err())
		for _, event := range response.Events {
			if expected := seenVersion.Add(1); event.Kv.Version != expected {
				log.Fatalf("the watch got version %d instead of %d", event.Kv.Version, expected)
			}
		}
	}
	log.Fatal("the busy watch ended")
}

func newSession(client *clientv3.Client) *concurrency.Session {
	session := must(concurrency.NewSession(client, concurrency.WithTTL(leaseSeconds)))
	go func() {
		<-session.Done()
		log.Fatal("a lease expired")
	}()
	return session
}

// A wait is an operation that must succeed, but only at the end.
type wait struct {
	name string
	done chan struct{}
}

func startWait(name string, operation func() error) wait {
	started := wait{name, make(chan struct{})}
	go func() {
		if err := operation(); err != nil {
			log.Fatalf("%s failed: %v", name, err)
		}
		close(started.done)
	}()
	return started
}

func firstEvent(responses clientv3.WatchChan) error {
	for response := range responses {
		if response.Err() != nil || len(response.Events) > 0 {
			return response.Err()
		}
	}
	return fmt.Errorf("the channel was closed")
}

func observeSuccessor(leaders <-chan *clientv3.GetResponse) error {
	for leader := range leaders {
		if string(leader.Kvs[0].Value) == "second" {
			return nil
		}
	}
	return fmt.Errorf("the channel was closed")
}

func check(waits []wait) {
	goal, deadline := seenVersion.Load()+20, time.Now().Add(patience)
	for seenVersion.Load() < goal {
		if time.Now().After(deadline) {
			log.Fatal("the busy watch is silent")
		}
		time.Sleep(10 * time.Millisecond)
	}
	for _, each := range waits {
		select {
		case <-each.done:
			log.Fatalf("%s returned too early", each.name)
		default:
		}
	}
}

func main() {
	log.SetFlags(log.Lmicroseconds)
	client := connect(os.Args[1], os.Args[2], os.Args[3], os.Args[4:])
	first, second := newSession(client), newSession(client)
	lock := concurrency.NewMutex(first, "app/lock")
	must(0, lock.Lock(ctx))
	election := concurrency.NewElection(first, "app/election")
	must(0, election.Campaign(ctx, "first"))

	next := clientv3.WithRev(must(client.Get(ctx, "app/busy")).Header.Revision + 1)
	waits := []wait{
		startWait("the quiet watch", func() error {
			return firstEvent(client.Watch(ctx, "app/quiet", next))
		}),
		startWait("the second Lock", func() error {
			return concurrency.NewMutex(second, "app/lock").Lock(ctx)
		}),
		startWait("the second Campaign", func() error {
			return concurrency.NewElection(second, "app/election").Campaign(ctx, "second")
		}),
		startWait("Observe", func() error { return observeSuccessor(election.Observe(ctx)) }),
	}
	go follow(client.Watch(ctx, "app/busy", next))
	go write(client)

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		check(waits)
		fmt.Println("ok")
	}

	must(client.Put(ctx, "app/quiet", ""))
	must(0, lock.Unlock(ctx))
	must(0, election.Resign(ctx))
	for _, each := range waits {
		select {
		case <-each.done:
		case <-time.After(patience):
			log.Fatalf("%s did not return", each.name)
		}
	}
	fmt.Printf("finished: %d events, %d failed writes\n", seenVersion.Load(), failedWrites.Load())
}
