#!/usr/bin/env bash
# All tests. The end-to-end ones start real clusters with real containers, so root is needed.
set -euo pipefail
cd "$(dirname "$0")/.."
stage() {
    local from=$SECONDS code=0
    echo "== $1"
    "${@:2}" || code=$?
    echo "== $1: $((SECONDS - from)) s, exit code $code"
    return "$code"
}
stage "install" scripts/install.sh build run test dist
stage "clients" scripts/clients.sh
source scripts/env.sh
if [ "$(id -u)" -ne 0 ]; then
    echo "make test needs root: it runs containers and network namespaces (try: sudo -E make test)" >&2
    exit 1
fi
stage "build" cargo build --workspace --all-targets --locked
# One command for all: with other packages selected, cargo would build their dependencies anew, because
# they would want other features of them.
host=$(rustc -vV | sed -n 's/^host: //p' | tr 'a-z-' 'A-Z_')
export "CARGO_TARGET_${host}_RUNNER=$PWD/scripts/run-test-program.sh"
# One run shows all failures.
failed=0
stage "tests" cargo test --workspace --locked --quiet --no-fail-fast || failed=1
stage "cluster tests" scripts/cluster-tests.sh --durations=10 || failed=1
exit "$failed"
