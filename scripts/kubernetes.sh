#!/usr/bin/env bash
# Regenerates the schema table for the Kubernetes version in controlplane/model/src/version.rs, and
# lists what is new and not classified. CONTRIBUTING.md has the steps; --help has the arguments.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
eval "$("$root/scripts/cluster-tests.sh" python)" '"$root/tests/tools/kubernetes_update.py" "$@"'
