package main

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	v3 "go.etcd.io/etcd/client/v3"
)

const smallKeys = 1000

func smallKey(i int) string {
	return fmt.Sprintf("bench/%010d", i%smallKeys)
}

func putSmall(c *v3.Client, i int) error {
	_, err := c.Put(ctx, smallKey(i), pod[:256])
	return err
}

func getSmall(c *v3.Client, i int) error {
	response, err := c.Get(ctx, smallKey(i))
	if err == nil {
		expect("keys found", len(response.Kvs), 1)
	}
	return err
}

// fillSmall creates the keys. Its result has no name, and only marks the end of the setup.
func fillSmall() {
	parallel(64, smallKeys, putSmall)
	report(result{})
}

// overGRPC repeats f with 64 clients.
func overGRPC(name string, f func(*v3.Client, int) error) {
	requests, seconds := repeat(64, func(worker, i int) error { return f(clients[worker%len(clients)], i) })
	report(result{Name: name, Unit: "/s", Value: float64(requests) / seconds, Requests: requests})
}

// alone repeats f with one client, and reports its mean latency.
func alone(name string, c *v3.Client, f func(*v3.Client, int) error) {
	requests, seconds := repeat(1, func(_, i int) error { return f(c, i) })
	report(result{Name: name, Unit: "ms", Value: 1000 * seconds / float64(requests)})
}

// overHTTP sends requests of RaftKV's own API to the leader, over 64 connections. It writes them
// by hand, because http.Client would take as much CPU time from the members as they need.
func overHTTP(name, method, body string) {
	readers, writers := make([]*bufio.Reader, 64), make([]net.Conn, 64)
	for worker := range writers {
		connection, err := net.Dial("tcp", strings.TrimPrefix(flag.Arg(0), "http://"))
		must(err)
		defer connection.Close()
		readers[worker], writers[worker] = bufio.NewReader(connection), connection
	}
	requests, seconds := repeat(64, func(worker, i int) error {
		const format = "%s /v1/kv/%s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n%s"
		if _, err := fmt.Fprintf(writers[worker], format, method, smallKey(i), len(body), body); err != nil {
			return err
		}
		response, err := http.ReadResponse(readers[worker], nil)
		if err != nil {
			return err
		}
		expect("HTTP status", response.StatusCode, http.StatusOK)
		_, err = io.Copy(io.Discard, response.Body)
		return err
	})
	report(result{Name: name, Unit: "/s", Value: float64(requests) / seconds})
}

// repeat calls f for -duration, and returns the number of calls and the seconds that they took.
func repeat(workers int, f func(worker, i int) error) (int64, float64) {
	var count atomic.Int64
	var group sync.WaitGroup
	start := time.Now()
	for worker := range workers {
		group.Go(func() {
			for time.Since(start) < *duration && check(f(worker, int(count.Add(1)))) {
			}
		})
	}
	group.Wait()
	return count.Load(), time.Since(start).Seconds()
}

// secure enables users, and returns the configuration of one who may use only some prefixes.
func secure(config v3.Config) v3.Config {
	pem, err := os.ReadFile(*authority)
	must(err)
	config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
	config.TLS.RootCAs.AppendCertsFromPEM(pem)
	admin := connect(config, flag.Arg(0))
	defer admin.Close()
	done := func(_ any, err error) { must(err) }
	for _, name := range []string{"root", "app"} {
		done(admin.UserAdd(ctx, name, name))
		done(admin.RoleAdd(ctx, name))
		done(admin.UserGrantRole(ctx, name, name))
	}
	for _, prefix := range []string{"bench/", "/probe"} {
		done(admin.RoleGrantPermission(ctx, "app", prefix, v3.GetPrefixRangeEnd(prefix), v3.PermissionType(v3.PermReadWrite)))
	}
	done(admin.AuthEnable(ctx))
	config.Username, config.Password = "app", "app"
	return config
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
