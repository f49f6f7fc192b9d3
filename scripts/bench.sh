#!/usr/bin/env bash
# Runs a benchmark on a release build: `bench.sh [NAME] [FLAGS]`. KIJABI_BINARY names a program instead.
set -euo pipefail
cd "$(dirname "$0")/.."
usage="usage: make bench BENCH='[NAME] [FLAGS]', where NAME is one of
  store      puts, gets and watches beside etcd: 4 minutes; builds only the store
  suite      store, cluster, ingress and DNS beside their peers (the default)
  compare    sweeps over clients, sizes and members beside etcd: 40 minutes
  cluster    one rollout in detail, with its requests
  requests   CPU time of API requests, beside kube-apiserver
  history    what the history adds to a write
  network    Services beside kube-proxy, IPv6 beside IPv4, gaps of DNS
  idle       CPU and memory of three idle masters
  failover   how long a power cut of a master is felt
  start      how soon a cluster for tests is ready, beside envtest
  takeover   how long it takes to start on etcd's directories
  job        a Job of 100,000 pods
  burst      memory that a burst of pods leaves behind
  roles      idle cost of each role"
name=suite package=kijabi peers=bench
if [[ ${1:--} != -* ]]; then
    name=$1
    shift
elif [[ " $*" =~ \ --(only|etcd|kijabi|storage|keys-max|store-gib|clients-max|conns-max) ]]; then
    # Flags that only it has.
    name=compare
fi
case $name in
    store | compare) package=kijabi-store peers=etcd ;;
    suite | cluster) ;;
    requests) command=(scripts/cluster-tests.sh tool request_cost) ;;
    history | idle | start) command=(scripts/cluster-tests.sh tool "${name}_cost") ;;
    failover) command=(scripts/cluster-tests.sh tool failover) ;;
    takeover) command=(scripts/cluster-tests.sh tool takeover_time) ;;
    job) command=(scripts/cluster-tests.sh tool large_job) ;;
    network) command=(scripts/network-figures.sh) ;;
    burst) command=(scripts/burst.sh) ;;
    roles) name=cluster && set -- --nodes=1 --pods=1 "$@" ;;
    list) echo "$usage"; exit 0 ;;
    *) echo "$usage" >&2; exit 2 ;;
esac

scripts/install.sh build "$peers"
source scripts/env.sh
if [ -z "${KIJABI_BINARY:-}" ]; then
    cargo build --release --locked -p "$package"
    KIJABI_BINARY=$CARGO_TARGET_DIR/release/$package
fi
KIJABI_BINARY=$(realpath "$KIJABI_BINARY")
export KIJABI_BINARY
case $name in
    suite)
        [[ " $*" = *" --out"* ]] || set -- --out=target/bench "$@"
        previous=
        for word; do
            [[ $previous = --out || $word = --out=* ]] && out=${word#--out=}
            previous=$word
        done
        [[ " $*" = *" --markdown"* ]] || set -- "--markdown=${out:-target/bench}/report.md" "$@"
        command=("$KIJABI_BINARY" --log=warn bench suite)
        ;;
    store)
        [[ " $*" = *" --out"* ]] || set -- --out=target/bench "$@"
        command=("$KIJABI_BINARY" --log=warn bench store)
        ;;
    compare | cluster) command=("$KIJABI_BINARY" --log=warn bench "$name") ;;
    *) scripts/install.sh run test && scripts/clients.sh ;;
esac
exec "${command[@]}" "$@"
