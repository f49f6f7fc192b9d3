#!/usr/bin/env bash
# Generates what release builds are optimised by: `optimise.sh [profile] [order]`, by default both.
# docs/design/building.md says what they are and when to do this.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/install.sh build run test optimise
source scripts/env.sh
host=$(rustc -vV | sed -n 's/^host: //p')
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

profile() {
    local profdata=${LLVM_PROFDATA:-$(rustc --print target-libdir)/../bin/llvm-profdata}
    local counting=$CARGO_TARGET_DIR/counting
    command -v "$profdata" >/dev/null ||
        { echo "no $profdata: run 'rustup component add llvm-tools', or set LLVM_PROFDATA" >&2; exit 1; }
    cc -O1 -Wall -fPIC -c tests/cluster/tools/keep_counts.c -o "$work/keep_counts.o"
    # With --target, build scripts and macros do not count.
    env -u RUSTFLAGS cargo rustc --config "target.$host.rustflags='-Cprofile-generate'" --target "$host" \
        --target-dir "$counting" --release --locked -p kijabi --bin kijabi -- "-Clink-arg=$work/keep_counts.o"
    KIJABI_BINARY=$counting/$host/release/kijabi scripts/cluster-tests.sh tool release_profile "$profdata"
    # Cargo notices a profile that has changed, but not one that a compiler did not have before.
    cargo clean --release
}

order() {
    cargo rustc --release --locked -p kijabi --bin kijabi -- -Cstrip=none "-Clink-arg=-Wl,-Map=$work/map,--no-demangle"
    KIJABI_BINARY=$CARGO_TARGET_DIR/release/kijabi scripts/cluster-tests.sh tool code_order "$work/map"
}

[ $# -gt 0 ] || set -- profile order
for step; do
    case $step in
        profile) profile ;;
        order) order ;;
        *) echo "usage: scripts/optimise.sh [profile] [order]" >&2; exit 2 ;;
    esac
done
