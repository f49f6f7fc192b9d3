#!/usr/bin/env bash
# The Rust tests that need no root and no cluster.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/install.sh build check
source scripts/env.sh
cargo test --workspace --locked --quiet --no-fail-fast \
    --config "target.'cfg(unix)'.runner = ['$PWD/scripts/run-test-program.sh', '--without-root']"
cargo test --workspace --locked --quiet --bench micro
