// A put, a transaction, a watch that resumes, a lease and a lock with etcd's Go client.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client := must(etcd.NewFromURLs(strings.Split(os.Getenv("ETCDCTL_ENDPOINTS"), ",")))
	defer client.Close()
	seen := must(client.Put(ctx, "color", "red")).Header.Revision

	// Write only if nobody else has since.
	unchanged := etcd.Compare(etcd.ModRevision("color"), "=", seen)
	swap := must(client.Txn(ctx).If(unchanged).Then(etcd.OpPut("color", "green")).Commit())
	fmt.Println("swapped:", swap.Succeeded)

	// A watch resumes after the last revision that its client has seen.
	missed := <-client.Watch(ctx, "color", etcd.WithRev(seen+1))
	check(missed.Err())
	fmt.Println("missed:", string(missed.Events[0].Kv.Value))

	// The key and the lock end with the lease, which a session renews until it is closed.
	session := must(concurrency.NewSession(client, concurrency.WithTTL(60)))
	must(client.Put(ctx, "alive", "yes", etcd.WithLease(session.Lease())))
	lock := concurrency.NewMutex(session, "job")
	check(lock.Lock(ctx))
	fmt.Println("locked")
	check(lock.Unlock(ctx))
	check(session.Close())
	fmt.Println("alive:", must(client.Get(ctx, "alive")).Count)
}
