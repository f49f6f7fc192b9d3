#!/usr/bin/env bash
# The tests beside programs that Debian lacks; tests/README.md lists the variables that name them.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/install.sh build run test
scripts/clients.sh >/dev/null
source scripts/env.sh
[ -n "${KIJABI_BINARY:-}" ] || cargo build --locked --workspace --bins --examples
if [ -n "${KIJABI_TEST_ETCD:-}" ] && [ -n "${KIJABI_TEST_ETCDCTL:-}" ]; then
    cargo test --workspace --test it --locked -- --ignored etcd_3_7
else
    echo "SKIPPED the comparisons with etcd 3.7: set KIJABI_TEST_ETCD and KIJABI_TEST_ETCDCTL"
fi
if command -v go >/dev/null; then
    # Now: the tests have no route to a module proxy.
    module=$(mktemp -d)
    trap 'rm -rf "$module"' EXIT
    cp examples/store/client.go "$module/"
    (cd "$module" && go mod init example && go get . && go build .)
    export KIJABI_GO_EXAMPLE="$module/example"
fi
KIJABI_LONG=1 scripts/cluster-tests.sh -m third_party
scripts/host-tests.sh -m third_party
