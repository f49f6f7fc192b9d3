# shellcheck shell=bash
# Sourced by the Makefile's recipes and by .ci/run: where builds go, the tests' servers on the path, and
# RocksDB as a static library.
# The library is built once for a machine: its crate would take half an hour in each target directory.
source "$(dirname "${BASH_SOURCE[0]}")/path.sh"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/kijabi/target}"
export ROCKSDB_LIB_DIR="${KIJABI_ROCKSDB:-$HOME/.cache/kijabi/rocksdb-11.8.1-lz4}" ROCKSDB_STATIC=1
if [ ! -s "$ROCKSDB_LIB_DIR/librocksdb.a" ]; then
    echo "building RocksDB, once for this machine" >&2
    "$(dirname "${BASH_SOURCE[0]}")/rocksdb.sh" "$ROCKSDB_LIB_DIR"
fi
