#!/usr/bin/env bash
# Runs Rust tests of all crates in one pool of workers: `rust-tests.sh SELECTION`, after env.sh. SELECTION is
# `crates` (no end-to-end tests), `main` (a few of those, too), `rest` (the others), `long` or `etcd-3.7`.
# A test that `cargo test` ignores gives the reason: "needs A, B" runs if the machine has A and B, and any
# other reason, which may end in "; needs A, B", makes it a long test.
# Each batch adds a line to the file KIJABI_COUNTS: how many tests passed, failed and were left out.
set -euo pipefail
shopt -s extglob
cd "$(dirname "$0")/.."
source scripts/host.sh
source scripts/resources.sh
selection=$1 cores=$(cores)
[[ $selection == @(crates|main|rest|long|etcd-3.7) ]] || { echo "no selection $selection" >&2; exit 2; }
# The harness has blocks of ports for 16 processes.
((cores <= 8)) || cores=8
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export KIJABI_COUNTS=${KIJABI_COUNTS:-$work/counts}

# With KIJABI_TEST_ALL=1, a test runs and fails without what Debian can provide.
has() {
    case $1 in
        "etcd 3.7") [[ -n ${KIJABI_TEST_ETCD:-} && -n ${KIJABI_TEST_ETCDCTL:-} ]] ;;
        KIJABI_GO_MODULES) [ -n "${KIJABI_GO_MODULES:-}" ] ;;
        Go) command -v go ;;
        root) is_demanded || [[ $EUID -eq 0 && -z $(container_obstacle) ]] ;;
        etcd) is_demanded || { command -v etcd && command -v etcdctl; } ;;
        "etcd 3.4") is_demanded || { has etcd && [[ $(etcd --version) == *"Version: 3.4."* ]]; } ;;
        clients) is_demanded || { command -v node && [ -d "${KIJABI_CLIENTS:-$HOME/.cache/kijabi/clients}/npm-etcd3-1.1" ]; } ;;
        kubectl | haproxy) is_demanded || command -v "$1" ;;
        # And iproute2, in a network namespace of the test's own.
        nft) is_demanded || { unshare --map-root-user --net nft list ruleset && command -v ip; } ;;
        "1 GiB in /dev/shm") is_demanded || (($(df --block-size=1M --output=avail /dev/shm | tail -n 1) >= 1024)) ;;
        *) return 2 ;;
    esac >/dev/null 2>&1
}
is_demanded() { [ "${KIJABI_TEST_ALL:-}" = 1 ]; }

# Its arguments are `DIRECTORY/PROGRAM TEST`, and the reason for which it is ignored.
is_selected() {
    local is_long=false
    [[ -z $2 || $2 == needs\ * ]] || is_long=true
    case $selection,$is_long,$1 in
        # It has stages of its own.
        *,"tests/it store_faults::many_seeds") false ;;
        etcd-3.7,*) [[ $2 == *"etcd 3.7"* ]] ;;
        long,*) $is_long ;;
        *,true,*) false ;;
        *,"tests/it "@(store_clients|store_failover|tour::three_masters)*) [ "$selection" = main ] ;;
        *,"tests/it "*) [ "$selection" = rest ] ;;
        *) [ "$selection" != rest ] ;;
    esac
}

declare -A probed lacking
can_run() {
    local needs need
    [[ $2 == *"needs "* ]] || return 0
    IFS=, read -ra needs <<<"${2#*needs }"
    for need in "${needs[@]# }"; do
        [ -n "${probed[$need]:-}" ] || { probed[$need]=0 && has "$need"; } || probed[$need]=$?
        case ${probed[$need]} in
            0) ;;
            2) echo "$1 needs '$need', which $0 does not know" >&2; exit 1 ;;
            *) lacking[$need]=$((${lacking[$need]:-0} + 1)); return 1 ;;
        esac
    done
}

# Writes the jobs of one test program. A job is a file of batches that run in turn, and the jobs start
# in the order of their names, the long ones first. A batch is one process: `NAME PROGRAM TEST...`.
plan() {
    local name=$1 program=$2 test reason ignored all job small=()
    local -A reasons=()
    ignored=$("$programs/$program" --list --ignored | sed -n 's/: test$//p')
    # libtest prints the reasons only in a run.
    if [ -n "$ignored" ]; then
        # shellcheck disable=SC2086 # each test is an argument
        while read -r test reason; do reasons[$test]=${reason:-no reason}; done \
            < <("$programs/$program" --exact $ignored | sed -nE 's/^test (\S+) .*\.\.\. ignored,?/\1/p')
    fi
    all=$("$programs/$program" --list | sed -n 's/: test$//p')
    for test in $all; do
        if ! is_selected "$name $test" "${reasons[$test]:-}"; then
            [ "$selection" != main ] || echo 0 0 1 >>"$KIJABI_COUNTS"
            continue
        elif ! can_run "$name $test" "${reasons[$test]:-}"; then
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
        if [[ $name == store/server/it ]]; then job=pool-2-$((++jobs)); else job=pool-3-$((++jobs)); fi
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
        timeout --foreground --verbose 30m env -C "${name%/*}" "$programs/$program" --test-threads=1 \
            --include-ignored --exact $tests >"$1.log" 2>&1 </dev/null || code=$?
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
runner='["sh", "-c", "echo ${0##*/debug/} $(pwd -P)"]'
cargo test --workspace --tests --locked --quiet --config "target.'cfg(unix)'.runner = $runner" >"$work/programs"
programs=$(realpath -s "$CARGO_TARGET_DIR/debug") jobs=0
# For the tests of a macro's crate.
LD_LIBRARY_PATH=$(rustc --print target-libdir)${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
export programs LD_LIBRARY_PATH
export -f run_job
while read -r program directory; do
    file=${program##*/}
    plan "$(realpath --relative-to=. "$directory")/${file%-*}" "$program"
done <"$work/programs"

for need in "${!lacking[@]}"; do echo "LEFT OUT for lack of $need: ${lacking[$need]} tests"; done
compgen -G "$work/pool-*" >/dev/null || exit 0

# Most tests wait for much of their time. The long ones load the machine.
[ "$selection" = long ] && workers=1 || workers=$((cores * 3 / 2))
# shellcheck disable=SC2016 # the inner shell expands it
printf '%s\0' "$work"/pool-* | xargs -0 -n 1 -P "$workers" bash -c 'run_job "$0"'
awk '$2 { exit 1 }' "$KIJABI_COUNTS"
