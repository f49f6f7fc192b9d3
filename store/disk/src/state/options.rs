//! RocksDB options for the state.

use kijabi_machine::state::Table;
use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, MemtableFactory, Options};

use super::Compactions;
use super::sizing::SIZES;

/// Dirty bytes of a file after which writeback starts.
const SYNC_BYTES: u64 = 1 << 20;
/// The size of a file, and the input of a compaction, that RocksDB aims at.
pub(super) const FILE_BYTES: u64 = 16 << 20;
const JOB_BYTES: u64 = 64 << 20;
/// A job takes whole files, so it may exceed its size by one at each end. They stay until all of its
/// output is written, so it needs this much free space, however large the state is.
pub(super) const JOB_BYTES_MAX: u64 = JOB_BYTES + 2 * FILE_BYTES;
/// With so many unflushed memtables in a column family, writes stall.
pub(super) const MEMTABLES_MAX: i32 = 3;

pub(super) fn database_options() -> Options {
    // Twice the default, because a throttled write is charged again when it is repeated.
    let mut options = Options::default()
        .get_options_from_string("delayed_write_rate=32M")
        .expect("the pinned RocksDB has this option");
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // RocksDB's WAL is disabled, so all column families must be flushed together (APPLY-1).
    options.set_atomic_flush(true);
    options.set_db_write_buffer_size(SIZES.write_buffer_bytes);
    options.set_max_background_jobs(SIZES.background_jobs as i32);
    // Write back incrementally: one large SST fsync would delay the Raft WAL's fsyncs.
    options.set_bytes_per_sync(SYNC_BYTES);
    // The default reserves 4 MiB, which on tmpfs is memory.
    options.set_manifest_preallocation_size(64 << 10);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_stats_dump_period_sec(0);
    options.set_max_open_files(512);
    // With that limit few files are opened at startup; the default uses 15 more threads per family.
    options.set_max_file_opening_threads(1);
    options.set_paranoid_checks(true);
    options
}

pub(super) fn family_options(name: &str, cache: &Cache, compactions: Compactions) -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_bloom_filter(10.0, false);
    // Once evicted, a file's whole index would be read again by each read that fills no cache.
    blocks.set_cache_index_and_filter_blocks(false);
    // Otherwise releasing any snapshot triggers a compaction of bottommost files. A compaction that
    // hits corruption stops all writes, so scrubbing a corrupt state would stop the member.
    let never = format!("bottommost_file_compaction_delay={}", u32::MAX);
    let mut options = Options::default()
        .get_options_from_string(never)
        .expect("the pinned RocksDB has this option");
    options.set_block_based_table_factory(&blocks);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_disable_auto_compactions(compactions != Compactions::Running);
    options.set_target_file_size_base(FILE_BYTES);
    options.set_max_compaction_bytes(JOB_BYTES);
    options.set_write_buffer_size(SIZES.write_buffer_bytes);
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    if name == Table::Lease.name() {
        // Each renewal rewrites a row, and an append costs a fifth of a skip list's insertion. In
        // return every read sorts the memtable, so this table must only be scanned, and forwards.
        options.set_memtable_factory(MemtableFactory::Vector);
    }
    // Keep the base level small: deletions make each new file overlap all of it, forcing a rewrite.
    options.set_max_bytes_for_level_base(4 * SIZES.write_buffer_bytes as u64);
    options.set_level_compaction_dynamic_level_bytes(true);
    options
}
