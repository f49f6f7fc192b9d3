#!/usr/bin/env bash
# Cargo runs each test program by this (`scripts/test.sh` says so): it prints how long it took, and decides
# how many of its tests run at a time. With `--without-root` first, it leaves out those that need root.
set -uo pipefail
without_root=false
if [ "$1" = --without-root ]; then without_root=true; shift; fi
program=$1
arguments=("${@:2}")
name=$(basename "$program")
name="$(basename "$PWD"), ${name%-*}"

# Each name is shown, because some take long.
in_turn() {
    local argument loud=()
    for argument in "${arguments[@]}"; do [ "$argument" = --quiet ] || loud+=("$argument"); done
    "$program" --test-threads=1 "${loud[@]}" "$@"
}

# These tests mostly wait, so one of the store runs beside one of a cluster. Those of `machines` bound how
# long a failover takes, and run alone.
end_to_end() {
    local failed=0 report store
    report=$(mktemp)
    in_turn store_ bench >"$report" 2>&1 &
    store=$!
    in_turn --skip store_ --skip bench --skip machines:: || failed=1
    wait "$store" || failed=1
    cat "$report"
    rm -f "$report"
    in_turn machines:: || failed=1
    return "$failed"
}

if $without_root; then
    case $name in
        "tests, it" | "node, it") echo "== $name: SKIPPED, needs root (make test)"; exit 0 ;;
        "node, kijabi_agent")
            echo "== $name: SKIPPED volume::, which needs root to give files away (make test)"
            arguments+=(--skip volume::)
            ;;
    esac
fi

case $name in
    "tests, it") end_to_end ;;
    "apiserver, kijabi_apiserver") "$program" --test-threads=$((2 * $(nproc))) "${arguments[@]}" ;;
    tests,*) in_turn ;;
    *) "$program" "${arguments[@]}" ;;
esac
code=$?
echo "== $name: $SECONDS s"
exit $code
