#!/usr/bin/env bash
# Tests the files of `make dist`: `release-check.sh [STAGE...]`, as root. docs/design/building.md has the stages.
set -euo pipefail
cd "$(dirname "$0")/.."
# The release that this one must be compatible with.
previous=afc6763f
all=(packages demo cluster upgrade speed rust-api container arm64)

KIJABI_DIST=$(realpath -e "${KIJABI_DIST:-dist}")
scripts/install.sh build run test dist
scripts/clients.sh >/dev/null
source scripts/env.sh
python=$(scripts/cluster-tests.sh python)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
dpkg-deb --extract "$KIJABI_DIST"/kijabi_*_"$(dpkg --print-architecture)".deb "$work"
export KIJABI_DIST KIJABI_BINARY="$work/usr/bin/kijabi" PATH="$work/usr/bin:$PATH"

run_tests() { (cd tests/cluster && eval "$python" -m pytest -q -p pytest_timeout --timeout=1800 '"$@"'); }

run() {
    local older
    case $1 in
        packages) run_tests release/test_packages.py ;;
        demo) scripts/host-tests.sh test_installed.py -k "deb or archive" ;;
        # The stage `packages` shows that the archive has the same program.
        cluster) scripts/cluster-tests.sh ;;
        upgrade)
            older=$(scripts/released.sh program "$previous") &&
                KIJABI_OLDER_BINARY=$older KIJABI_LONG=1 run_tests release/test_upgrade.py life/test_{level,rollback,upgrade}.py &&
                KIJABI_OLDER_BINARY=$older KIJABI_LONG=1 scripts/cluster-tests.sh dra/test_older_node.py store/test_histories.py
            ;;
        speed)
            older=${KIJABI_OLDER_OPTIMISED:-$(scripts/released.sh optimised "$previous")} &&
                scripts/bench.sh suite "--previous=$older" --rounds=2 --load-rounds=2
            ;;
        rust-api) older=$(scripts/released.sh source "$previous") && scripts/cluster-tests.sh tool rust_api "$older" ;;
        container) run_tests release/test_container.py && KIJABI_VM_SECONDS=3600 scripts/vm-tests.sh -k test_container ;;
        arm64)
            local rust
            rust=$(KIJABI_ARCH=arm64 scripts/oldest-rust.sh) &&
                PATH="$rust:$PATH" KIJABI_ARCH=arm64 KIJABI_PROFILE=dev KIJABI_BINARY='' \
                    CARGO_TARGET_DIR="$CARGO_TARGET_DIR/oldest" scripts/dist.sh "$work/arm64" &&
                KIJABI_DIST="$work/arm64" run_tests release/test_arm64.py
            ;;
        *) echo "no stage $1; there are: ${all[*]}" >&2; return 1 ;;
    esac
}

[ $# -gt 0 ] || set -- "${all[@]}"
failed=()
for stage in "$@"; do
    from=$SECONDS code=0
    echo "== $stage"
    run "$stage" || { code=$?; failed+=("$stage"); }
    echo "== $stage: $((SECONDS - from)) s, exit code $code"
done
[ ${#failed[@]} -eq 0 ] || { echo "failed: ${failed[*]}" >&2; exit 1; }
