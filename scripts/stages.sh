#!/usr/bin/env bash
# Runs stages of tests/tools/stages/table.py: `stages.sh GROUP [STAGE...]`; --help has the rest.
# The functions are for the stages' commands.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/host.sh
source scripts/resources.sh

cannot_run() { echo "$1"; exit 77; }

install_for_tests() {
    if is_debian && [ "$EUID" -eq 0 ]; then
        scripts/install.sh run test dist network browser monitoring
        scripts/clients.sh >/dev/null
    fi
}

needs_root() {
    local obstacle="not root on Debian"
    if is_debian && [ "$EUID" -eq 0 ]; then obstacle=$(container_obstacle); fi
    if [ -n "$obstacle" ]; then
        [ "${KIJABI_TEST_ALL:-}" = 1 ] || cannot_run "$obstacle"
        echo "KIJABI_TEST_ALL=1 needs containers and network namespaces: $obstacle"
        exit 1
    fi
    install_for_tests
}

in_lab() {
    needs_root
    if ! scripts/runtime.sh >/dev/null; then
        [ "${KIJABI_TEST_ALL:-}" != 1 ] || exit 1
        echo "Going on without the tests that need it."
        export KIJABI_RUNTIME_SUITE=none
    fi
    # Patterns are relative to tests/cluster.
    cd tests/cluster
    local words=() word
    for word; do mapfile -t -O "${#words[@]}" words < <(compgen -G "$word" || printf '%s\n' "$word"); done
    ../../scripts/cluster-tests.sh --durations=5 "${words[@]}"
}

without_lab() {
    needs_root
    local python
    python=$(scripts/cluster-tests.sh python)
    (cd tests/cluster && eval "$python" -m pytest -q -p pytest_timeout --timeout=1800 '"$@"')
}

first_hour() {
    needs_root
    [ -x "${KIJABI_THIRD_PARTY:-}/bin/helm" ] || cannot_run "KIJABI_THIRD_PARTY has no bin/helm"
    scripts/install.sh vm stock-vm
    KIJABI_SLOWNESS=5 without_lab -s release/test_first_hour.py
}

# Cargo succeeds if the filter matches no test.
rust_tests() { # FILTER [FLAGS]
    local log=$KIJABI_RECORD/$KIJABI_STAGE.cargo
    cargo test --workspace --test it --locked --quiet -- "$@" | tee "$log"
    grep -q '^test result: ok\. [1-9]' "$log" || { echo "no test matches $1"; return 1; }
}

# The tools that need no program of their own are spared its build.
tool() { KIJABI_BINARY=${KIJABI_BINARY:-$CARGO_TARGET_DIR/debug/kijabi} scripts/cluster-tests.sh tool "$@"; }

count_conformance() { # STAGE...
    [ -r "${KIJABI_CONFORMANCE:-}" ] || cannot_run "KIJABI_CONFORMANCE does not name Kubernetes' conformance.yaml"
    local python stage
    python=$(scripts/cluster-tests.sh python)
    for stage; do cat "$KIJABI_RECORD/$stage.results"; done >"$KIJABI_RESULTS"
    (cd tests/cluster && eval "$python" -m harness.report '"$KIJABI_RESULTS" "$KIJABI_CONFORMANCE"' full)
}

# Now, because the tests have no route to a module proxy.
build_go_example() {
    command -v go >/dev/null || return 0
    local module=$CARGO_TARGET_DIR/go-example
    rm -rf "$module"
    install -D -t "$module" examples/store/client.go
    (cd "$module" && go mod init example && go get . && go build .)
    export KIJABI_GO_EXAMPLE="$module/example"
}

# The checksums in the record tell whether the files in dist/ are this commit's.
build_dist() {
    needs_root
    [ -z "${KIJABI_DIST:-}" ] || return 0
    if env -C dist sha256sum --quiet --check "$KIJABI_RECORD/dist.sums" 2>/dev/null; then return; fi
    make --no-print-directory dist
    cp dist/SHA256SUMS "$KIJABI_RECORD/dist.sums"
}

# The stage `packages` shows that the other packages have the same program.
use_dist() {
    local tree=$CARGO_TARGET_DIR/unpacked
    KIJABI_DIST=$(realpath -e "${KIJABI_DIST:-dist}")
    rm -rf "$tree"
    mkdir -p "$tree"
    dpkg-deb --extract "$KIJABI_DIST"/kijabi_*_"$(dpkg --print-architecture)".deb "$tree"
    export KIJABI_DIST KIJABI_BINARY="$tree/usr/bin/kijabi" PATH="$tree/usr/bin:$PATH"
}

older_optimised() {
    if [ -n "${KIJABI_OLDER_OPTIMISED:-}" ]; then echo "$KIJABI_OLDER_OPTIMISED"; else scripts/released.sh optimised "$1"; fi
}

# The servers' data is below --out, and the record's path is too long for their sockets.
speed() ( # FLAG...
    out=$(mktemp -d -p /var/tmp)
    trap 'cp -RT "$out" "$KIJABI_RECORD/$KIJABI_STAGE"; rm -rf "$out"' EXIT
    scripts/bench.sh suite "--previous=$OLDER" "--out=$out" "$@"
)

build_arm64() {
    local rust target=$CARGO_TARGET_DIR/oldest
    rust=$(KIJABI_ARCH=arm64 scripts/oldest-rust.sh)
    PATH="$rust:$PATH" KIJABI_ARCH=arm64 KIJABI_PROFILE=dev KIJABI_BINARY='' CARGO_TARGET_DIR=$target \
        scripts/dist.sh "$target/dist"
}

require_python
if [[ ! " $* " =~ \ (--list|--help|-h)\  ]]; then
    require_rust
    require_room 16000
    scripts/install.sh build pip
    source scripts/env.sh
fi
# As in up.sh and test.sh, whose builds the stages share.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
for name in KIJABI_{BINARY,OLDER_BINARY,OLDER_OPTIMISED,DIST,THIRD_PARTY,CONFORMANCE,STAGES} CARGO_TARGET_DIR; do
    [ -z "${!name:-}" ] || export "$name=$(realpath -ms "${!name}")"
done
export -f cannot_run install_for_tests needs_root in_lab without_lab first_hour rust_tests tool count_conformance \
    build_go_example build_dist use_dist older_optimised speed build_arm64 is_debian container_obstacle as_root
exec env -C tests python3 -m tools.stages "$@"
