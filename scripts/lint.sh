#!/usr/bin/env bash
# What must hold before anything else: formatting, lints, docs, dependency policy. Changes nothing.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/install.sh build lint
source scripts/env.sh
cargo fmt --all --check
scripts/cluster-tests.sh lint
find .ci/run scripts packaging examples tests -type f \( -name '*.sh' -o -path .ci/run \) -exec shellcheck --exclude=SC1091 {} +
cargo clippy --workspace --all-targets --locked -- -D warnings
RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked --quiet
# cargo-deny comes from the Rust registry and is kept beside the build.
tools="$HOME/.cache/kijabi/tools"
export PATH="$tools/bin:$PATH"
if ! command -v cargo-deny >/dev/null; then
    CARGO_TARGET_DIR="$tools/build" cargo install cargo-deny --debug --locked --quiet --root "$tools"
    rm -rf "$tools/build"
fi
# Advisories need a database that is not on the Rust registry; they are reviewed with each update.
cargo deny --locked check bans licenses sources
