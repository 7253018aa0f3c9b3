package main

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"

	v3 "go.etcd.io/etcd/client/v3"
)

const (
	smallKeys = 1000
	txnPuts   = 125 // etcd allows 128 by default
)

func smallKey(i int) string {
	return fmt.Sprintf("bench/%010d", i%smallKeys)
}

func putSmall(c *v3.Client, i int) {
	value(c.Put(ctx, smallKey(i), pod[:256]))
}

func putManySmall(c *v3.Client, i int) {
	putMany(c, func(j int) string { return smallKey(i*txnPuts + j) })
}

func putMany(c *v3.Client, key func(j int) string) {
	puts := make([]v3.Op, txnPuts)
	for j := range puts {
		puts[j] = v3.OpPut(key(j), pod[:256])
	}
	expect("responses", len(value(c.Txn(ctx).Then(puts...).Commit()).Responses), txnPuts)
}

func getSmall(c *v3.Client, i int) {
	expect("keys found", len(value(c.Get(ctx, smallKey(i))).Kvs), 1)
}

func getFromFollower(_ *v3.Client, i int) {
	getSmall(clients[1], i)
}

func listSmall(c *v3.Client, i int) {
	prefix := strings.TrimSuffix(smallKey(100*i), "00")
	expect("keys listed", len(value(c.Get(ctx, prefix, v3.WithPrefix())).Kvs), 100)
}

// The connections of overHTTP stay open between slices, like those of gRPC.
var (
	writers []net.Conn
	readers []*bufio.Reader
)

// overHTTP sends requests of RaftKV's own API to the leader, over 64 connections. It writes them
// by hand, because http.Client would take as much CPU time from the members as they need.
func overHTTP(name, method, body string) result {
	for len(writers) < 64 {
		connection := value(net.Dial("tcp", strings.TrimPrefix(flag.Arg(0), "http://")))
		writers, readers = append(writers, connection), append(readers, bufio.NewReader(connection))
	}
	return rateWhile(name, len(writers), forDuration(), func(worker, i int) {
		const format = "%s /v1/kv/%s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n%s"
		value(fmt.Fprintf(writers[worker], format, method, smallKey(i), len(body), body))
		response := value(http.ReadResponse(readers[worker], nil))
		expect("HTTP status", response.StatusCode, http.StatusOK)
		value(io.Copy(io.Discard, response.Body))
	})
}

// enableUsers changes config to TLS, and to a user who may use only some prefixes.
func enableUsers() {
	config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
	config.TLS.RootCAs.AppendCertsFromPEM(value(os.ReadFile(*authority)))
	admin := connect(flag.Arg(0))
	defer admin.Close()
	for _, name := range []string{"root", "app"} {
		value(admin.UserAdd(ctx, name, name))
		value(admin.RoleAdd(ctx, name))
		value(admin.UserGrantRole(ctx, name, name))
	}
	for _, prefix := range []string{"bench/", "/probe"} {
		value(admin.RoleGrantPermission(ctx, "app", prefix, v3.GetPrefixRangeEnd(prefix), v3.PermissionType(v3.PermReadWrite)))
	}
	value(admin.AuthEnable(ctx))
	config.Username, config.Password = "app", "app"
}
