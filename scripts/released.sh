#!/usr/bin/env bash
# An earlier release, from git: `released.sh program|optimised COMMIT` prints the path of its debug build
# or of its `make dist` build. Each is made once and kept in a cache.
set -euo pipefail
cd "$(dirname "$0")/.."
commit=$(git rev-parse --verify "${2:?usage: released.sh program|optimised COMMIT}^{commit}")
cache="$HOME/.cache/kijabi/released/$commit"
if [ ! -d "$cache/source" ]; then
    rm -rf "$cache/part"
    mkdir -p "$cache/part"
    git archive "$commit" | tar --extract --directory "$cache/part"
    mv "$cache"/{part,source}
fi
case $1 in
    program)
        if [ ! -x "$cache/kijabi" ]; then
            scripts/install.sh build >&2
            source scripts/env.sh
            KIJABI_COMMIT=$commit CARGO_INCREMENTAL=0 CARGO_TARGET_DIR="$cache/target" \
                cargo build --locked --manifest-path "$cache/source/Cargo.toml" --workspace --bin kijabi --examples
            mv "$cache/target/debug/kijabi" "$cache/"
            rm -rf "$cache/target"
        fi
        echo "$cache/kijabi"
        ;;
    optimised)
        if [ ! -x "$cache/optimised" ]; then
            KIJABI_BINARY='' CARGO_TARGET_DIR="$cache/target" "$cache/source/scripts/dist.sh" "$cache/target/files" >&2
            dpkg-deb --extract "$cache"/target/files/*.deb "$cache/target/files"
            mv "$cache/target/files/usr/bin/kijabi" "$cache/optimised"
            rm -rf "$cache/target"
        fi
        echo "$cache/optimised"
        ;;
    *) echo "expected program or optimised, not $1" >&2; exit 1 ;;
esac
