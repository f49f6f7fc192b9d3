#!/usr/bin/env bash
# Prints the licences of the libraries in the static program, for the architecture of target.sh.
set -euo pipefail
cd "$(dirname "$0")/.."
export LC_ALL=C
source scripts/target.sh
crates=$(cargo metadata --locked --format-version 1 --filter-platform "$triple" |
    jq '[.packages[] | select(.source)] | sort_by(.name, .version)')

cat <<TEXT
Third-party software in Kijabi

The list has every crate that is used to build or test Kijabi; not all are in the program.
Their licence files follow, with those of the C and C++ sources that they bundle, such as
RocksDB, LZ4 and mimalloc. RocksDB offers a choice of licences, and is used under Apache-2.0.
Last come the GNU C library, GCC's runtime libraries and Rust's standard library.

TEXT
jq -r '.[] | ["\(.name) \(.version)", .license, .repository, .authors[] | values] | join("; ")' <<<"$crates"

mapfile -t directories < <(jq -r '.[].manifest_path | rtrimstr("/Cargo.toml")' <<<"$crates")
texts=$(find "${directories[@]}" -type f -regextype posix-extended \
    -iregex '.*/((un)?licen[sc]e|copying|copyright|notice)[^/]*' ! -name '*.rs' ! -name '*.toml' | sort)
# A crate's own licence does not cover the sources that it bundles.
for bundled in /rocksdb/LICENSE.Apache /rocksdb/LICENSE.leveldb /mimalloc/LICENSE /liblz4/lib/LICENSE; do
    grep -q "$bundled" <<<"$texts" || { echo "licences.sh: no crate has $bundled" >&2; exit 1; }
done

show() { printf '\n==== %s\n%s\n' "$1" "$(<"$2")"; }
while read -r file; do show "${file#*/registry/src/*/}" "$file"; done <<<"$texts"
for file in /usr/share/doc/{libc6,libstdc++6}/copyright /usr/share/common-licenses/{LGPL-2.1,GPL-3}; do
    [ -r "$file" ] || { echo "licences.sh: cannot read $file" >&2; exit 1; }
    show "$file" "$file"
done
# Only rustup's toolchains have this file.
std="$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html"
printf "\n==== Rust's standard library\nCopyright The Rust Project Developers; MIT OR Apache-2.0\n"
[ ! -r "$std" ] || cat "$std"
