//! The memory that RocksDB holds, which Rust's allocator does not see.

use super::State;

impl State {
    /// The bytes in the block cache, the memtables and the readers of open files.
    pub fn memory_bytes(&self) -> u64 {
        let mut bytes = self.cached_bytes() as u64;
        for family in self.families() {
            for name in ["rocksdb.size-all-mem-tables", "rocksdb.estimate-table-readers-mem"] {
                bytes += self.db.property_int_value_cf(family, name).ok().flatten().unwrap_or(0);
            }
        }
        bytes
    }
}
