# shellcheck shell=bash
# Sourced by the Makefile's recipes and by .ci/run: where builds go, the tests' servers on the path, and
# RocksDB as a static library.
# The library is built once for a machine: its crate would take half an hour in each target directory.
# With `rocksdb=any`, an unoptimised one serves if there is no other: it is built in a fraction of the time.
source "$(dirname "${BASH_SOURCE[0]}")/path.sh"
source "$(dirname "${BASH_SOURCE[0]}")/resources.sh"
source "$(dirname "${BASH_SOURCE[0]}")/compiler.sh"
CARGO_BUILD_JOBS=$(build_jobs)
export CARGO_BUILD_JOBS CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/kijabi/target}"
rocksdb_cache=${KIJABI_ROCKSDB:-$HOME/.cache/kijabi/rocksdb-11.8.1-lz4}
# Programs for this machine need a library for it, also while packages are made for another.
ROCKSDB_LIB_DIR=$(tools='' find_rocksdb "$rocksdb_cache") || return
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
