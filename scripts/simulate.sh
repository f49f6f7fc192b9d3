#!/usr/bin/env bash
# The store's deterministic simulation, optimised: `scripts/simulate.sh 0..5000`; --help has the options.
set -euo pipefail
root="$(dirname "$0")/.."
"$root/scripts/install.sh" build
source "$root/scripts/env.sh"
exec cargo run --quiet --locked --manifest-path "$root/Cargo.toml" --profile quick -p kijabi-simulation -- "$@"
