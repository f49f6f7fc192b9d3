#!/usr/bin/env bash
# The loads of a profile-guided build: `train.sh PROGRAM`, as root. See docs/design/building.md.
set -euo pipefail
KIJABI_BINARY=$(realpath -e "${1:?usage: train.sh PROGRAM}")
export KIJABI_BINARY
cd "$(dirname "$0")/.."
scripts/install.sh run test
source scripts/path.sh
scripts/clients.sh >/dev/null
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# What no benchmark runs: real nodes, the balancer, DNS, ingress, admission, custom resources, stock clients.
scripts/cluster-tests.sh auth cli machinery workloads network/test_{dns,ingress_backends,ingress_rules,services}.py
scripts/cluster-tests.sh tool request_cost --history --rounds=1
"$KIJABI_BINARY" bench cluster --nodes=200 --pods=2000 --network-watches --services=100 --policies=20
"$KIJABI_BINARY" bench cluster --nodes=100 --applications=100 --one-process
"$KIJABI_BINARY" bench compare --members=3 --rounds=1 "--out=$work" \
    --only={"put, 1000 clients","get, 1000 clients","fan-out to 100 "}
"$KIJABI_BINARY" bench compare --members=1 --rounds=1 "--out=$work" --only={kubernetes,"list of"}
