#!/usr/bin/env bash
# Builds RocksDB as a static library: `rocksdb.sh FOLDER` makes FOLDER/librocksdb.a, with CXX if set.
#
# The sources and the settings are those of the crate librocksdb-sys, which would compile each of its
# 343 files alone and read the same headers each time: half an hour on two cores. Here about thirty
# files at a time are one unit (a "unity build", which RocksDB's own Makefile has, too): four minutes.
set -euo pipefail
cd "$(dirname "$0")/.."
folder=$1
jobs=$(nproc)

# Where cargo keeps the source of a package.
source_of() {
    cargo metadata --locked --format-version 1 | grep -o "\"manifest_path\":\"[^\"]*/$1-[^\"]*/Cargo.toml\"" |
        sed -n 1p | cut -d '"' -f 4 | xargs dirname
}
crate=$(source_of librocksdb-sys)
lz4=$(source_of lz4-sys)

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
flags=(-std=c++20 -O3 -fPIC -ffunction-sections -fdata-sections -w -include cstdint
    -DNDEBUG -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    "-I$crate/rocksdb/include" "-I$crate/rocksdb" "-I$crate" "-I$lz4/liblz4/lib")
[[ $("${CXX:-g++}" -dumpmachine) != x86_64* ]] || flags+=(-msse2)

# Units of neighbouring files: they include the same headers.
grep -v '^util/build_version.cc$' "$crate/rocksdb_lib_sources.txt" | split -l 29 -d - "$work/unit-"
for list in "$work"/unit-*; do
    sed 's/.*/#include "&"/' "$list" >"$list.cc"
done
cp "$crate/build_version.cc" "$work/version.cc"
printf '%s\0' "$work"/*.cc |
    xargs -0 -P "$jobs" -I{} "${CXX:-g++}" "${flags[@]}" -c {} -o {}.o
rm -f "$work/librocksdb.a"
ar crs "$work/librocksdb.a" "$work"/*.o
mkdir -p "$folder"
cp "$work/librocksdb.a" "$folder/librocksdb.a.part"
mv "$folder/librocksdb.a.part" "$folder/librocksdb.a"
