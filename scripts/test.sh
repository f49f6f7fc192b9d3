#!/usr/bin/env bash
# The tests that can run on this machine, and a count of the others: `test.sh` runs the short selection,
# `test.sh full` all of them. KIJABI_TEST_ALL=1 leaves none out.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/host.sh
source scripts/resources.sh
# As in up.sh, whose build this continues.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
stage() {
    local from=$SECONDS code=0
    echo "== $1"
    "${@:2}" || code=$?
    echo "== $1: $((SECONDS - from)) s, exit code $code"
    return "$code"
}

# The same for `cargo test` and pytest, whose totals it adds to the counts.
counted_stage() {
    local code=0
    stage "$@" | tee "$KIJABI_COUNTS.log" || code=$?
    awk '/^test result: |^[0-9]+ (passed|failed|skipped|errors?|deselected).* in [0-9.]+s/ {
        for (i = 1; i < NF; i++) n[substr($(i + 1), 1, 4)] += $i
    } END { print n["pass"] + 0, n["fail"] + n["erro"], n["skip"] + n["igno"] }' "$KIJABI_COUNTS.log" >>"$KIJABI_COUNTS"
    return "$code"
}

require_rust
size=${1:-short}
if [ "${KIJABI_TEST_ALL:-}" = 1 ]; then
    size=full
    [ "$EUID" -eq 0 ] || { echo "KIJABI_TEST_ALL=1 needs root, for containers and network namespaces" >&2; exit 1; }
    obstacle=""
elif ! is_debian; then
    obstacle="not Debian, whose etcd and kubectl the end-to-end tests compare with"
elif [ "$EUID" -ne 0 ]; then
    obstacle="not root"
else
    obstacle=$(container_obstacle)
fi

if [ "$size" = short ]; then require_room 7000; else require_room 16000; fi
ignored=()
if [ -z "$obstacle" ] && [ "$size" = short ]; then
    echo "The main tests will run. No service is started or enabled."
    scope=all
    stage "install" scripts/install.sh build run check clients registry
    stage "clients" scripts/clients.sh
elif [ -z "$obstacle" ]; then
    is_debian_12 || echo "The cluster tests that compare with etcd expect that of Debian 12, version 3.4."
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
    echo "Only some tests can run here: $obstacle."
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
if [ "$size" = short ]; then
    rocksdb=any source scripts/env.sh
    stage "build" cargo build --workspace --tests --locked
else
    source scripts/env.sh
    stage "build" cargo build --workspace --all-targets --locked
fi
KIJABI_BINARY=${KIJABI_BINARY:-$(realpath -s "$CARGO_TARGET_DIR/debug/kijabi")}
KIJABI_COUNTS=$(mktemp)
trap 'rm -f "$KIJABI_COUNTS"{,.log}' EXIT
export KIJABI_BINARY KIJABI_COUNTS
# One run shows all failures.
failed=()
stage "tests" scripts/rust-tests.sh "$scope" "$size" || failed+=(tests)
if [ "$size" = full ]; then
    counted_stage "examples in the docs" cargo test --workspace --locked --quiet --no-fail-fast --doc || failed+=(docs)
    # Not a part of `cargo test`, because criterion refuses libtest's flags.
    stage "each bench once" cargo test --workspace --locked --quiet --bench micro || failed+=(benches)
fi
[ -n "${KIJABI_GO_MODULES:-}" ] ||
    echo "SKIPPED round_trips of kijabi-model: set KIJABI_GO_MODULES to what scripts/kubernetes.sh --download prints"
# Without pytest, a function with parameters counts as one test.
count() { env -C tests/cluster grep -rh --include='test_*.py' --exclude-dir={hosts,release,vm} '^def test_' /dev/null "$@" | wc -l; }
leave_out() { echo "0 0 $1" >>"$KIJABI_COUNTS"; }
if [ "$scope $size" = "all full" ]; then
    counted_stage "cluster tests" scripts/cluster-tests.sh --durations=10 "${ignored[@]}" || failed+=(cluster)
    [ ${#ignored[@]} -eq 0 ] || leave_out "$(count node/test_runtime.py)"
else
    chosen=(apiserver/core apiserver/test_recorded_answers.py)
    [ "$scope" = crates ] || chosen+=(cli/test_stock_clients.py cli/test_up.py)
    [ "$scope" != all ] || chosen+=(cli/test_first_steps.py)
    if scripts/install.sh pip && scripts/cluster-tests.sh python >/dev/null; then
        counted_stage "cluster tests" scripts/cluster-tests.sh alone "${chosen[@]}" -k 'not older-' || failed+=(cluster)
    else
        chosen=() obstacle+="${obstacle:+, and }no pytest"
    fi
    leave_out $(($(count .) - $(count "${chosen[@]}")))
    echo "== 'make test-all' runs more, as root on a Debian host${obstacle:+; here: $obstacle}"
fi
awk -v stages="${failed[*]:+; failed stages: ${failed[*]}}" '{ passed += $1; failed += $2; left += $3 }
    END { printf "%d passed, %d failed, %d left out%s\n", passed, failed, left, stages }' "$KIJABI_COUNTS"
[ ${#failed[@]} -eq 0 ]
