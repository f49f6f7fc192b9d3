#!/usr/bin/env bash
# The store's deterministic simulation, optimised: `scripts/simulate.sh 0..5000`; --help has the options.
# `scripts/simulate.sh control 0..1000` is the control plane's.
set -euo pipefail
root="$(dirname "$0")/.."
"$root/scripts/install.sh" build
source "$root/scripts/env.sh"
package=kijabi-simulation
if [ "${1:-}" = control ]; then
    package=kijabi-control-simulation
    shift
fi
exec cargo run --quiet --locked --manifest-path "$root/Cargo.toml" --profile quick -p "$package" -- "$@"
