#!/usr/bin/env bash
# How much memory a burst leaves behind: 120 namespaces with 3 pods each are made on four hollow nodes
# and deleted again. `burst.sh [MINUTES]` prints the process's anonymous memory before, meanwhile and
# each minute after (default: 5). KIJABI_BINARY names the program.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/env.sh
kijabi=${KIJABI_BINARY:-$CARGO_TARGET_DIR/release/kijabi}
data=$(mktemp -d)
"$kijabi" --log=error up --hollow 4 --data-dir "$data" --secure-port "${PORT:-16443}" --kubelet-port 0 --bind-address 127.0.0.1 &
pid=$!
trap 'kill "$pid"; wait "$pid" || true; rm -rf "$data"' EXIT
export KUBECONFIG=$data/admin.conf

say() { awk -v when="$1" '/^Anonymous/ { printf "%-12s %4d MB\n", when, $2 / 1024 }' "/proc/$pid/smaps_rollup"; }
until kubectl get --raw=/readyz >/dev/null 2>&1; do kill -0 "$pid" && sleep 0.5; done
sleep 60
say idle
namespaces=$(for n in $(seq 120); do printf -- '---\n{apiVersion: v1, kind: Namespace, metadata: {name: burst-%d}}\n' "$n"; done)
pods=$(for n in $(seq 120); do for p in 1 2 3; do
    printf -- '---\n{apiVersion: v1, kind: Pod, metadata: {name: pod-%d, namespace: burst-%d}, spec: {terminationGracePeriodSeconds: 1, containers: [{name: c, image: x}]}}\n' "$p" "$n"
done; done)
kubectl create -f - <<<"$namespaces" >/dev/null
# Their service accounts come a moment later.
until [ "$(kubectl get serviceaccounts -A --no-headers | grep -c '^burst-')" -ge 120 ]; do sleep 0.5; done
kubectl create -f - <<<"$pods" >/dev/null
until [ "$(kubectl get pods -A --no-headers | grep -c Running)" -ge 360 ]; do sleep 1; done
say "with pods"
kubectl delete -f - <<<"$namespaces" >/dev/null
say deleted
for ((minute = 1; minute <= ${1:-5}; minute++)); do
    sleep 60
    say "$minute min later"
done
