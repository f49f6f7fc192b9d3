#!/usr/bin/env bash
# Prints the figures of the service proxy, the cluster DNS and the idle agent, from a lab of its own.
#
#   KIJABI_BINARY=path/to/release/kijabi [SERVICES=10000] [KUBE_PROXY=/path/to/kube-proxy] scripts/network-figures.sh
#
# With MIXED=1, an eighth of the Services each have session affinity (as do the measured ones), a Local
# traffic policy, source ranges or 40 endpoints.
set -euo pipefail
KIJABI_BINARY=$(realpath "${KIJABI_BINARY:?name a release build}")
export KIJABI_BINARY KIJABI_LAB="f$$"
cd "$(dirname "$0")"
./install.sh run test figures
trap './cluster-tests.sh down >&2' EXIT
./cluster-tests.sh up >&2
./cluster-tests.sh exec python3 -m network.figures
