#!/usr/bin/env bash
# The main tests that can run on this machine, and a count of the others.
set -euo pipefail
cd "$(dirname "$0")/.."
if [ "${1:-}" = full ] || [[ ${KIJABI_TEST_ALL:-} == 1 && -z ${KIJABI_STAGE:-} ]]; then exec scripts/stages.sh tests; fi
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

require_room 7000
chosen=(apiserver/core apiserver/test_recorded_answers.py)
if [ -z "$obstacle" ]; then
    echo "The main tests will run. No service is started or enabled."
    stage "install" scripts/install.sh build run check clients registry
    stage "clients" scripts/clients.sh
    chosen+=(cli/test_stock_clients.py cli/test_up.py cli/test_first_steps.py)
else
    echo "Only some tests can run here: $obstacle."
    stage "install" scripts/install.sh build check
    if is_debian; then
        if scripts/install.sh clients kubectl && stage "clients" scripts/clients.sh; then
            chosen+=(cli/test_stock_clients.py cli/test_up.py)
        else
            obstacle+=", and no stock clients"
        fi
    fi
fi
rocksdb=any source scripts/env.sh
stage "build" cargo build --workspace --tests --locked
KIJABI_BINARY=${KIJABI_BINARY:-$(realpath -s "$CARGO_TARGET_DIR/debug/kijabi")}
if [ -z "${KIJABI_STAGE:-}" ]; then
    KIJABI_COUNTS=$(mktemp)
    trap 'rm -f "$KIJABI_COUNTS"' EXIT
fi
export KIJABI_BINARY KIJABI_COUNTS
# One run shows all failures.
failed=()
stage "tests" scripts/rust-tests.sh main || failed+=(tests)
if scripts/install.sh pip && scripts/cluster-tests.sh python >/dev/null; then
    stage "cluster tests" scripts/cluster-tests.sh alone "${chosen[@]}" -k 'not older-' || failed+=(cluster)
else
    [ "${KIJABI_TEST_ALL:-}" != 1 ] || failed+=(pytest)
    chosen=() obstacle+="${obstacle:+, and }no pytest on Python $(<.python-version)"
fi
# Without pytest, a function with parameters counts as one test.
count() { env -C tests/cluster grep -rh --include='test_*.py' --exclude-dir={hosts,release,vm} '^def test_' /dev/null "$@" | wc -l; }
echo "0 0 $(($(count .) - $(count "${chosen[@]}")))" >>"$KIJABI_COUNTS"
echo "== 'make test-all' runs more, as root on a Debian host${obstacle:+; here: $obstacle}"
awk -v stages="${failed[*]:+; failed stages: ${failed[*]}}" '{ passed += $1; failed += $2; left += $3 }
    END { printf "%d passed, %d failed, %d left out%s\n", passed, failed, left, stages }' "$KIJABI_COUNTS"
[ ${#failed[@]} -eq 0 ]
