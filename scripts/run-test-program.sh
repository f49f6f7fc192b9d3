#!/usr/bin/env bash
# Cargo runs each test program by this (`scripts/test.sh` says so): it prints how long it took, and decides
# how many of its tests run at a time. KIJABI_TEST_SCOPE=unprivileged leaves out those that need root's
# capabilities; `crates`, or `--without-root` as the first argument, also all end-to-end tests.
set -uo pipefail
scope=${KIJABI_TEST_SCOPE:-all}
if [ "$1" = --without-root ]; then scope=crates; shift; fi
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

# Skips the tests whose names contain one of the filters, and lists them in the file KIJABI_LEFT_OUT.
leave_out() {
    local names filter
    names=$(comm -23 <("$program" --list "$@" | sort) <("$program" --list --ignored | sort) | grep ': test$') || return 0
    echo "$names" >>"${KIJABI_LEFT_OUT:-/dev/null}"
    echo "== $name: SKIPPED $(wc -l <<<"$names") tests, which run only as root on a Debian host"
    for filter; do arguments+=(--skip "$filter"); done
}

# End-to-end tests with containers, mounts or network namespaces.
privileged=(
    bench_suite:: control_plane::a_program_in_a_pod crash::sigkill draining:: machine_figures:: machines::
    packages:: recovery:: services:: store_disk_full:: store_faults:: store_lines::members_come_from
    streams:: walkthrough::
)
case "$scope: $name" in
    all:*) ;;
    "unprivileged: tests, it")
        # etcd's log does not fit into the 64 MiB that containers have there by default.
        (($(df --block-size=1M --output=avail /dev/shm | tail -n 1) >= 1024)) || privileged+=(bench::a_comparison)
        leave_out "${privileged[@]}"
        ;;
    *": tests, it" | *": node, it") leave_out; exit 0 ;;
    *": node, kijabi_agent") leave_out volume:: ;;
    # These load their rules into a network namespace.
    *": network, kijabi_network")
        unshare --map-root-user --net nft list ruleset >/dev/null 2>&1 ||
            leave_out the_kernel_takes a_pods_second_address_has the_longest_names_fit
        ;;
esac

case $name in
    "tests, it") end_to_end ;;
    "apiserver, kijabi_apiserver") "$program" --test-threads=$((2 * $(nproc))) "${arguments[@]}" ;;
    tests,*) in_turn ;;
    *) "$program" "${arguments[@]}" ;;
esac
code=$?
echo "== $name: $SECONDS s"
exit $code
