#!/usr/bin/env bash
# The tests that need no root and no cluster.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/install.sh build check pip
source scripts/env.sh
scripts/rust-tests.sh crates full
scripts/cluster-tests.sh alone apiserver/core apiserver/test_recorded_answers.py
cargo test --workspace --locked --quiet --doc
cargo test --workspace --locked --quiet --bench micro
