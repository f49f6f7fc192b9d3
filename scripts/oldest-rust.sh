#!/usr/bin/env bash
# Prints a directory to put first in PATH for the oldest Rust that Cargo.toml names, with the standard
# library for KIJABI_ARCH. It comes from rustup, or else from conda-forge.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/target.sh
version=$(sed -n 's/^rust-version = "\(.*\)"/\1.0/p' Cargo.toml)
cache="$HOME/.cache/kijabi/rust-$version-$arch"
if [ -x "$cache/bin/rustc" ]; then
    echo "$cache/bin"
elif rustup toolchain install "$version" --no-self-update --profile minimal --target "$triple" >&2; then
    dirname "$(rustup which --toolchain "$version" rustc)"
elif command -v micromamba >/dev/null; then
    micromamba create -qy --no-deps -p "$cache" -c conda-forge \
        {rust,"rust-std-$triple","rust-std-$(rustc -vV | sed -n 's/^host: //p')"}"=$version" libgcc libzlib >&2
    echo "$cache/bin"
else
    echo "cannot get Rust $version: it needs rustup or micromamba" >&2
    exit 1
fi
