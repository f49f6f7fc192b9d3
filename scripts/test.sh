#!/usr/bin/env bash
# All tests that can run on this machine, and a count of the others. KIJABI_TEST_ALL=1 leaves none out.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/host.sh
stage() {
    local from=$SECONDS code=0
    echo "== $1"
    "${@:2}" || code=$?
    echo "== $1: $((SECONDS - from)) s, exit code $code"
    return "$code"
}

require_rust
if [ "${KIJABI_TEST_ALL:-}" = 1 ]; then
    [ "$EUID" -eq 0 ] || { echo "KIJABI_TEST_ALL=1 needs root, for containers and network namespaces" >&2; exit 1; }
    obstacle=""
elif ! is_debian; then
    obstacle="not Debian, whose etcd and kubectl the end-to-end tests compare with"
elif [ "$EUID" -ne 0 ]; then
    obstacle="not root"
else
    obstacle=$(container_obstacle)
fi

is_debian_12 || echo "The tests that compare with etcd expect that of Debian 12, version 3.4, and may fail with another."
ignored=()
if [ -z "$obstacle" ]; then
    echo "All tests will run: about an hour on two cores, with the build. No service is started or enabled."
    scope=all
    stage "install" scripts/install.sh build run test dist network browser monitoring
    stage "clients" scripts/clients.sh
    if ! stage "containerd 2" scripts/runtime.sh; then
        [ "${KIJABI_TEST_ALL:-}" != 1 ] || exit 1
        echo "Going on without the tests that need it."
        export KIJABI_RUNTIME_SUITE=none
        ignored=(--ignore=node/test_runtime.py)
    fi
else
    echo "Only some tests can run here: $obstacle. The first build takes about 15 minutes on two cores."
    scope=crates
    stage "install" scripts/install.sh build check
    if is_debian; then
        if scripts/install.sh clients kubectl && stage "clients" scripts/clients.sh; then
            scope=unprivileged
        else
            obstacle+=", and no stock clients"
        fi
    fi
fi
source scripts/env.sh
stage "build" cargo build --workspace --all-targets --locked
KIJABI_BINARY=${KIJABI_BINARY:-$(realpath -s "$CARGO_TARGET_DIR/debug/kijabi")}
KIJABI_LEFT_OUT=$(mktemp)
trap 'rm -f "$KIJABI_LEFT_OUT"' EXIT
export KIJABI_BINARY KIJABI_LEFT_OUT KIJABI_TEST_SCOPE=$scope
# One command for all: with other packages selected, cargo would build their dependencies anew, because
# they would want other features of them.
host=$(rustc -vV | sed -n 's/^host: //p' | tr 'a-z-' 'A-Z_')
export "CARGO_TARGET_${host}_RUNNER=$PWD/scripts/run-test-program.sh"
# One run shows all failures.
failed=0
stage "tests" cargo test --workspace --locked --quiet --no-fail-fast || failed=1
# Not a part of `cargo test`, because criterion refuses libtest's flags.
stage "each bench once" cargo test --workspace --locked --quiet --bench micro || failed=1
[ -n "${KIJABI_GO_MODULES:-}" ] ||
    echo "SKIPPED round_trips of kijabi-model: set KIJABI_GO_MODULES to what scripts/kubernetes.sh --download prints"
if [ "$scope" = all ]; then
    stage "cluster tests" scripts/cluster-tests.sh --durations=10 "${ignored[@]}" || failed=1
    [ ${#ignored[@]} -eq 0 ] ||
        echo "== LEFT OUT (no containerd 2): $(grep -c '^def test_' tests/cluster/node/test_runtime.py) test functions of tests/cluster"
else
    functions=$(grep -rh --include='test_*.py' --exclude-dir={hosts,release,vm} '^def test_' tests/cluster | wc -l)
    echo "== LEFT OUT ($obstacle): $(wc -l <"$KIJABI_LEFT_OUT") Rust tests, and the $functions test functions of tests/cluster"
fi
exit "$failed"
