// Uses the client that OpenAPI Generator writes to ./raftkv. Arguments: URL TOKEN REVISION_MIN.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"

	"application/raftkv"
)

func must[T any](value T, _ any, err error) T {
	if failure, ok := errors.AsType[*raftkv.GenericOpenAPIError](err); ok {
		log.Panicf("%v: %s", err, failure.Body())
	} else if err != nil {
		log.Panic(err)
	}
	return value
}

func check(holds bool, got any) {
	if !holds {
		log.Panicf("unexpected: %+v", got)
	}
}

func codeOf(_, _ any, err error) string {
	failure, ok := errors.AsType[*raftkv.GenericOpenAPIError](err)
	check(ok, err)
	return failure.Model().(raftkv.Problem).Code
}

func main() {
	config := raftkv.NewConfiguration()
	config.Servers = raftkv.ServerConfigurations{{URL: os.Args[1]}}
	client := raftkv.NewAPIClient(config)
	kv, locks := client.KvAPI, client.LocksAPI
	ctx := context.WithValue(context.Background(), raftkv.ContextAccessToken, os.Args[2])
	revisionMin, _ := strconv.ParseInt(os.Args[3], 10, 64)
	key, value := "go/a b?é", []byte("\x00\xff{}")

	code := codeOf(kv.GetV1KvByKey(context.Background(), "restored").Execute())
	check(code == "unauthenticated", code)
	restored := must(kv.GetV1KvByKey(ctx, "restored").Execute())
	check(string(restored) == "yes", restored)

	written := must(kv.PutV1KvByKey(ctx, key).Body(value).Execute())
	check(written.Key == key && written.Revision > revisionMin, written)
	read := must(kv.GetV1KvByKey(ctx, key).Revision(written.Revision).Execute())
	check(bytes.Equal(read, value), read)
	code = codeOf(kv.GetV1KvByKey(ctx, "go/missing").Execute())
	check(code == "key_not_found", code)
	head, _ := kv.HeadV1KvByKey(ctx, "go/missing").Execute()
	check(head.StatusCode == 404, head)

	unchanged := raftkv.CompareBodyValue{Int64: &written.Revision}
	txn := raftkv.TxnBody{
		Compare: []raftkv.CompareBody{*raftkv.NewCompareBody(key, "mod_revision", "=", unchanged)},
		Success: []raftkv.TxnBodySuccessInner{
			{PutOp: raftkv.NewPutOp("put", "go/empty", "")},
			{IncrementOp: raftkv.NewIncrementOp("increment", "go/hits")},
			{GetOp: raftkv.NewGetOp("get", key)},
			{GetOp: raftkv.NewGetOp("get", "go/missing")},
		},
	}
	done := must(client.TxnAPI.PostV1Txn(ctx).TxnBody(txn).Execute())
	check(done.Succeeded && done.Results[1].GetValue() == "1", done)
	check(done.Results[2].GetItem().ModRevision == written.Revision, done)
	check(done.Results[3].Item.Get() == nil, done)

	first := must(kv.GetV1Kv(ctx).Prefix("go/").Limit(2).Execute())
	last := must(kv.GetV1Kv(ctx).Prefix("go/").Cursor(first.GetNextCursor()).Execute())
	check(len(first.Items) == 2 && first.Items[0].Key == key, first)
	check(len(last.Items) == 1 && last.NextCursor.Get() == nil, last)

	acquire := locks.PostV1LocksByName(ctx, "go/lock").AcquireBody(*raftkv.NewAcquireBody("60s"))
	take := client.SemaphoresAPI.PostV1SemaphoresByName(ctx, "go/exports").
		PermitBody(*raftkv.NewPermitBody("60s", 1))
	for _, held := range []*raftkv.HeldLock{must(acquire.Execute()), must(take.Execute())} {
		check(held.Token > revisionMin, held)
		fence := fmt.Sprintf("%s:%d", held.Name, held.Token)
		fenced := kv.PutV1KvByKey(ctx, key).Body(value).XRaftKVFence(fence)
		must(fenced.Execute())
		must(locks.PostV1LocksByNameKeepalive(ctx, held.Name).Token(held.Token).Execute())
		released := must(locks.DeleteV1LocksByName(ctx, held.Name).Token(held.Token).Execute())
		check(released.Released, released)
		code = codeOf(fenced.Execute())
		check(code == "lock_lost", code)
	}

	status := must(client.StatusAPI.GetV1Status(ctx).Execute())
	check(status.Revision > revisionMin, status)
	cluster := must(client.ClusterAPI.GetV1Cluster(ctx).Execute())
	check(len(cluster.Members) == 1, cluster)
	deleted := must(kv.DeleteV1Kv(ctx).Prefix("go/").Execute())
	check(deleted.Deleted == 3, deleted)
}
