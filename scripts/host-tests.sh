#!/usr/bin/env bash
# Real applications, firewalls and kinds of hosts, each in a lab of its own; see tests/cluster/hosts/README.md.
#
#   scripts/host-tests.sh [DIRECTORY] [PYTEST ARGUMENTS]
#
# DIRECTORY has the third-party charts and programs. Tests that need something it lacks are skipped.
set -euo pipefail
if [ -d "${1:-}" ]; then
    KIJABI_THIRD_PARTY=$(realpath "$1")
    export KIJABI_THIRD_PARTY
    shift
fi
if [ -n "${KIJABI_BINARY:-}" ]; then KIJABI_BINARY=$(realpath -e "$KIJABI_BINARY"); fi
cd "$(dirname "$0")/.."
scripts/install.sh run test network
source scripts/path.sh
KIJABI_BINARY=${KIJABI_BINARY:-$(scripts/build.sh)}
# Now, because the tests have no route to a mirror.
scripts/clients.sh >/dev/null
KIJABI_NEW_RUNTIME=$(scripts/runtime.sh)
PATH="$(dirname "$KIJABI_BINARY"):$PATH"
export KIJABI_BINARY KIJABI_NEW_RUNTIME
python=$(scripts/cluster-tests.sh python)
cd tests/cluster/hosts
eval "$python" -m pytest -p pytest_timeout --timeout=1200 -v -rs '"$@"'
