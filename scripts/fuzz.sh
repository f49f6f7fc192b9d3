#!/usr/bin/env bash
# Fuzzes the parsers with libFuzzer: `fuzz.sh [SECONDS [TARGET...]]`, by default all for 300 s each.
# KIJABI_JOBS targets run at a time (default: one for each core); 0 seconds only builds. Corpora, logs
# and failing inputs are kept in KIJABI_FUZZ_DIR (default: fuzz/ in the build directory).
set -euo pipefail
script=$(realpath "$0")

# Cargo calls this script in place of rustc for the workspace's crates, so dependencies are reused.
if [ -n "${KIJABI_INSTRUMENT:-}" ]; then
    coverage=(-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-{level=3,inline-8bit-counters,pc-table})
    fast=(-Copt-level=1 -Clto=off -Cdebug-assertions -Cllvm-args=-sanitizer-coverage-trace-compares)
    case ${CARGO_CRATE_NAME:-} in
        kijabi_model | kijabi_cel | kijabi_disk) exec "$@" "${coverage[@]}" "${fast[@]}" ;;
        kijabi_kinds | kijabi_credentials | kijabi_apiserver | kijabi_server) exec "$@" "${coverage[@]}" ;;
        fuzz) exec "$@" -Clink-arg=/usr/lib/llvm-19/lib/libFuzzer.a -Clink-arg=-lstdc++ -Clink-arg=-lc ;;
        *) exec "$@" ;;
    esac
fi

cd "$(dirname "$script")/.."
seconds=${1:-300}
program=${KIJABI_FUZZER:-}
source scripts/env.sh
if [ -z "$program" ]; then
    scripts/install.sh build fuzz
    KIJABI_INSTRUMENT=1 RUSTC_WORKSPACE_WRAPPER=$script \
        cargo build --workspace --locked --example fuzz --features kijabi-fuzz/libfuzzer
    program=$CARGO_TARGET_DIR/debug/examples/fuzz
fi
[ "$seconds" -gt 0 ] || exit 0
directory=${KIJABI_FUZZ_DIR:-$CARGO_TARGET_DIR/fuzz}
targets=("${@:2}")
[ ${#targets[@]} -gt 0 ] || mapfile -t targets < <("$program")
TMPDIR=$(mktemp -d -p /dev/shm)
export TMPDIR
trap 'rm -rf "$TMPDIR"' EXIT

fuzz() {
    local own=$directory/$1 verdict=ok TIMEFORMAT='%0U %0S' user system
    mkdir -p "$own/corpus"
    # What failed last time is tried again first.
    find "$own" -maxdepth 1 -name 'panic-*.txt' -delete
    find "$own" -maxdepth 1 -type f -name '*-*' -exec mv -t "$own/corpus" {} +
    ulimit -s 2048 # the stack of the server's threads
    { time "$program" "$1" "$own" "$own/corpus" -max_total_time="$seconds" -timeout=60 -rss_limit_mb=1024 \
        -artifact_prefix="$own/" -print_final_stats=1 >"$own/log" 2>&1 || verdict="FAILED: $own/log"; } 2>"$own/time"
    if compgen -G "$own/panic-*" >/dev/null; then verdict="FAILED: $own/panic-*"; fi
    read -r user system <"$own/time"
    printf '%-11s %9s executions %5s s of CPU  %s\n' "$1" \
        "$(sed -n 's/^stat::number_of_executed_units: *//p' "$own/log")" $((user + system)) "$verdict"
    [ "$verdict" = ok ]
}
export -f fuzz
export directory program seconds
printf '%s\n' "${targets[@]}" | xargs -P "${KIJABI_JOBS:-$(nproc)}" -I{} bash -c 'fuzz {}'
