#!/usr/bin/env bash
# Runs the Rust tests of all crates in one pool of workers: `rust-tests.sh SCOPE SIZE`, after env.sh.
# SCOPE is what the machine allows: `all`, `unprivileged` (no containers, mounts or network namespaces), or
# `crates` (no end-to-end tests either). SIZE is `full` or `short`.
# Each batch adds a line to the file KIJABI_COUNTS: how many tests passed, failed and were left out.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/resources.sh
scope=$1 size=$2 cores=$(cores)
# tests/ports has blocks of ports for 16 processes.
((cores <= 8)) || cores=8
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export KIJABI_COUNTS=${KIJABI_COUNTS:-$work/counts}

# The patterns below match the beginning of `DIRECTORY/PROGRAM TEST`.
end_to_end='tests/it'
in_short='tests/it (store_clients|store_failover|tour::three_masters)'
privileged='agent/node/kijabi_agent .*volume::'
privileged+='|tests/it bench_suite::'
privileged+='|tests/it store_(disk_full|faults|lines::members_come_from)'
# etcd's log does not fit into the 64 MiB that containers have there by default.
(($(df --block-size=1M --output=avail /dev/shm | tail -n 1) >= 1024)) || privileged+='|tests/it bench::a_comparison'
# These load their rules into a network namespace.
unshare --map-root-user --net nft list ruleset >/dev/null 2>&1 ||
    privileged+='|agent/network/.*(the_kernel_|a_pods_second_address_has|the_longest_names_fit)'
of_etcd_3_4='store/server/(auth differential|it membership_etcdctl)'
of_etcd_3_4+='|tests/it (bench_suite|store_(backup|differential|etcdctl|hash|proxy|txns))'
has_etcd_3_4=false
if [[ $(etcd --version) == *"Version: 3.4."* || ${KIJABI_TEST_ALL:-} == 1 ]]; then
    has_etcd_3_4=true
else
    echo "The comparisons with etcd 3.4 are left out: this machine has another version."
fi

is_left_out() {
    [[ $size == short && $1 =~ ^($end_to_end) && ! $1 =~ ^($in_short) ]] ||
        [[ $scope == crates && $1 =~ ^($end_to_end) ]] ||
        [[ $scope != all && $1 =~ ^($privileged) ]] ||
        [[ $has_etcd_3_4 == false && $1 =~ ^($of_etcd_3_4) ]]
}

# Writes the jobs of one test program. A job is a file of batches that run in turn, and the jobs start
# in the order of their names, the long ones first. A batch is one process: `NAME PROGRAM TEST...`.
plan() {
    local name=$1 program=$2 test ignored all job small=()
    ignored=$("$programs/$program" --list --ignored)
    all=$("$programs/$program" --list | sed -n 's/: test$//p')
    for test in $all; do
        if [[ $'\n'$ignored == *$'\n'"$test: test"* ]] || is_left_out "$name $test"; then
            echo 0 0 1 >>"$KIJABI_COUNTS"
            continue
        fi
        case "$name $test" in
            # Each loads several servers.
            "tests/it "*store_* | "tests/it "*bench*) job=pool-1-store-$((++jobs % ((cores + 1) / 2))) ;;
            "tests/it "* | *simulation/seeds*) job=pool-2-$((++jobs)) ;;
            *) small+=("$test") && continue ;;
        esac
        echo "$name $program $test" >>"$work/$job"
    done
    while ((${#small[@]})); do
        # Those that start store members take minutes, and would leave a core idle at the end.
        if [[ $name == store/server/@(it|auth) ]]; then job=pool-2-$((++jobs)); else job=pool-3-$((++jobs)); fi
        echo "$name $program ${small[*]:0:40}" >"$work/$job"
        small=("${small[@]:40}")
    done
}

run_job() {
    local name program tests count passed began code
    while read -r name program tests; do
        count=$(wc -w <<<"$tests") began=$SECONDS code=0
        # libtest has no time limit. In the foreground, Ctrl-C still reaches the test's servers.
        # shellcheck disable=SC2086 # each test is an argument
        timeout --foreground --verbose 30m env -C "${name%/*}" "$programs/$program" --test-threads=1 --exact $tests \
            >"$1.log" 2>&1 </dev/null || code=$?
        passed=$(sed -n 's/^test result: [A-Za-z]*\. \([0-9]*\) passed.*/\1/p' "$1.log" | tail -n 1)
        # A program that crashes after its report has failed, too.
        ((code == 0 || passed < count)) || passed=0
        ((passed == count)) || { cat "$1.log"; echo "FAILED with exit code $code:"; }
        ((count == 1)) || tests="${tests%%[: ]*}, …"
        echo "$name $tests: $((passed)) of $count passed in $((SECONDS - began)) s"
        echo "$((passed)) $((count - passed)) 0" >>"$KIJABI_COUNTS"
    done <"$1"
}

# One command for all: with other packages selected, cargo would build their dependencies anew, because
# they would want other features of them. The runner only names each program.
# shellcheck disable=SC2016 # its shell expands them
runner='["sh", "-c", "echo ${0##*/} $(pwd -P)"]'
cargo test --workspace --tests --locked --quiet --config "target.'cfg(unix)'.runner = $runner" >"$work/programs"
programs=$(realpath -s "$CARGO_TARGET_DIR/debug/deps") jobs=0
# For the tests of a macro's crate.
LD_LIBRARY_PATH=$(rustc --print target-libdir)${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
export programs LD_LIBRARY_PATH
export -f run_job
while read -r program directory; do
    plan "$(realpath --relative-to=. "$directory")/${program%-*}" "$program"
done <"$work/programs"

# Most tests wait for much of their time.
# shellcheck disable=SC2016 # the inner shell expands it
printf '%s\0' "$work"/pool-* | xargs -0 -n 1 -P $((cores * 3 / 2)) bash -c 'run_job "$0"'
awk '$2 { exit 1 }' "$KIJABI_COUNTS"
