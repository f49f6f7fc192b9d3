// A put, a transaction, a watch that resumes, a lease and a lock with etcd's Go client.
// It reads ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_USER and ETCDCTL_PASSWORD as etcdctl does.
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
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

// The client retries a store that it cannot reach for this long.
const timeout = 15 * time.Second

func connect() *etcd.Client {
	endpoints := cmp.Or(os.Getenv("ETCDCTL_ENDPOINTS"), "127.0.0.1:2379")
	config := etcd.Config{Endpoints: strings.Split(endpoints, ","), DialTimeout: timeout}
	if ca := os.Getenv("ETCDCTL_CACERT"); ca != "" {
		config.TLS = must(transport.TLSInfo{TrustedCAFile: ca}.ClientConfig())
	}
	config.Username, config.Password = os.Getenv("ETCDCTL_USER"), os.Getenv("ETCDCTL_PASSWORD")
	if config.Password == "" {
		config.Username, config.Password, _ = strings.Cut(config.Username, ":")
	}
	return must(etcd.New(config))
}

func main() {
	client := connect()
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	seen := must(client.Put(ctx, "/app/color", "red")).Header.Revision

	// Write only if nobody else has since.
	unchanged := etcd.Compare(etcd.ModRevision("/app/color"), "=", seen)
	swap := must(client.Txn(ctx).If(unchanged).Then(etcd.OpPut("/app/color", "green")).Commit())
	fmt.Println("swapped:", swap.Succeeded)

	// A watch resumes after the last revision that its client has seen.
	missed := <-client.Watch(ctx, "/app/color", etcd.WithRev(seen+1))
	check(missed.Err())
	fmt.Println("missed:", string(missed.Events[0].Kv.Value))

	// The key and the lock end with the lease, which a session renews until it is closed.
	session := must(concurrency.NewSession(client, concurrency.WithTTL(60)))
	must(client.Put(ctx, "/app/alive", "yes", etcd.WithLease(session.Lease())))
	lock := concurrency.NewMutex(session, "/app/job")
	check(lock.Lock(ctx))
	fmt.Println("locked")
	check(lock.Unlock(ctx))
	check(session.Close())
	fmt.Println("alive:", must(client.Get(ctx, "/app/alive")).Count)
}
