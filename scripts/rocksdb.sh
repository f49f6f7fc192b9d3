#!/usr/bin/env bash
# Builds RocksDB as a static library: `rocksdb.sh FOLDER [unoptimised]` makes FOLDER/librocksdb.a, with
# CXX if set.
#
# The sources and the settings are those of the crate librocksdb-sys, which would compile each of its
# 343 files alone and read the same headers each time: half an hour on two cores. Here many files are
# one unit (a "unity build", which RocksDB's own Makefile has, too), as many as fit into a job's memory.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/resources.sh
folder=$1
jobs=$(build_jobs)
level=3 units=12
[ "${2:-}" != unoptimised ] || level=0 units=$((jobs > 6 ? 12 : 6))

# Where cargo keeps the source of a package.
source_of() {
    cargo metadata --locked --format-version 1 | grep -o "\"manifest_path\":\"[^\"]*/$1-[^\"]*/Cargo.toml\"" |
        sed -n 1p | cut -d '"' -f 4 | xargs dirname
}
crate=$(source_of librocksdb-sys)
lz4=$(source_of lz4-sys)

# Counts the lines of its input, one for each finished unit.
show_progress() {
    local finished=0 code=0
    until ((code == 1)); do
        echo "   Compiling RocksDB with -O$level, once for this machine: $finished of $((units + 1)) parts after $SECONDS s"
        read -r -t 20 _ && code=0 finished=$((finished + 1)) || code=$?
    done
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
flags=(-std=c++20 "-O$level" -pipe -fPIC -ffunction-sections -fdata-sections -w -include cstdint
    -DNDEBUG -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    "-I$crate/rocksdb/include" "-I$crate/rocksdb" "-I$crate" "-I$lz4/liblz4/lib")
[[ $("${CXX:-c++}" -dumpmachine) != x86_64* ]] || flags+=(-msse2)

# Units of neighbouring files: they include the same headers.
grep -v '^util/build_version.cc$' "$crate/rocksdb_lib_sources.txt" >"$work/sources"
split -l $(($(wc -l <"$work/sources") / units + 1)) -d "$work/sources" "$work/unit-"
for list in "$work"/unit-*; do
    sed 's/.*/#include "&"/' "$list" >"$list.cc"
done
cp "$crate/build_version.cc" "$work/version.cc"
# shellcheck disable=SC2016 # the inner shell expands them
printf '%s\0' "$work"/*.cc |
    xargs -0 -P "$jobs" -I{} sh -c '"$@" -c "$0" -o "$0.o" && echo || exit 255' {} "${CXX:-c++}" "${flags[@]}" |
    show_progress >&2
ar crs "$work/librocksdb.a" "$work"/*.o
mkdir -p "$folder"
cp "$work/librocksdb.a" "$folder/librocksdb.a.part"
mv "$folder/librocksdb.a.part" "$folder/librocksdb.a"
