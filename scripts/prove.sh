#!/usr/bin/env bash
# Members under load and faults, many seeds; a run that fails prints the command that runs it again.
# Usage: scripts/prove.sh [RUNS [FIRST_SEED]], as root; tests/README.md has the variables.
# Then the long runs of tests/cluster, with KIJABI_PROVE_LIVES (20) generated lives.
# The program is a release build, or the one that KIJABI_BINARY names.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/install.sh build run test prove
scripts/clients.sh >/dev/null
source scripts/env.sh
export KIJABI_PROVE_RUNS="${1:-30}" KIJABI_PROVE_SEED="${2:-1000}"
if [ -z "${KIJABI_BINARY:-}" ]; then
    cargo build --release -p kijabi --locked
    export KIJABI_BINARY="$CARGO_TARGET_DIR/release/kijabi"
fi
scripts/simulate.sh "$KIJABI_PROVE_SEED..$((KIJABI_PROVE_SEED + 1000))"
scripts/cluster-tests.sh tool plant_bugs
scripts/simulate.sh control "$KIJABI_PROVE_SEED..$((KIJABI_PROVE_SEED + 1000))"
scripts/cluster-tests.sh tool plant_bugs --control
# What operators do to members: add, remove, replace, roll a disk back, force a new cluster.
KIJABI_MEMBERSHIP_SEEDS="$KIJABI_PROVE_SEED..$((KIJABI_PROVE_SEED + KIJABI_PROVE_RUNS))" \
    cargo test -p kijabi-server --test it --locked -- membership_sequences
cargo test -p kijabi-tests --test it --locked -- many_seeds --ignored --nocapture
# All other ignored tests, but for those of `make test-third-party`.
cargo test --workspace --tests --locked -- --ignored --nocapture --test-threads=1 --skip many_seeds --skip etcd_3_7
# What operators do to machines, with power cuts; then all cluster tests, the long ones too.
scripts/cluster-tests.sh tool life --jobs "$(nproc)" \
    "$KIJABI_PROVE_SEED..$((KIJABI_PROVE_SEED + ${KIJABI_PROVE_LIVES:-20}))"
scripts/cluster-tests.sh tool soak
KIJABI_LONG=1 KIJABI_OPERATIONS=1 scripts/cluster-tests.sh
# All recorded answers of the kubelet and the controller manager; extreme objects; odd hosts.
KIJABI_CORPUS=all scripts/cluster-tests.sh kubelet controllers
KIJABI_EXTREMES=1..10 scripts/cluster-tests.sh -k extremes
scripts/host-tests.sh ${KIJABI_THIRD_PARTY:+"$KIJABI_THIRD_PARTY"}
