//! How RocksDB is set up for the state.

use kijabi_base::limits;
use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, Options};

/// Bytes of a file that have not begun their way to the disk.
const SYNC_BYTES: u64 = 1 << 20;

pub(super) fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // RocksDB's own log is off, so all tables must reach the disk together (APPLY-1).
    options.set_atomic_flush(true);
    options.set_db_write_buffer_size(limits::STATE_WRITE_BUFFER_BYTES);
    options.set_max_background_jobs(2);
    // A large file does not wait for the disk as a whole, and the log with it.
    options.set_bytes_per_sync(SYNC_BYTES);
    // The default reserves 4 MiB, which on tmpfs is memory.
    options.set_manifest_preallocation_size(64 << 10);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_stats_dump_period_sec(0);
    options.set_max_open_files(512);
    // With that limit only a few files are opened at first; the default starts 15 threads a family.
    options.set_max_file_opening_threads(1);
    options.set_paranoid_checks(true);
    options
}

pub(super) fn family_options(cache: &Cache) -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_bloom_filter(10.0, false);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // Else the end of any view rewrites the tables that overlap no older one. A compaction that meets
    // damage stops all writes, so verifying a damaged state would stop its member.
    let never = format!("bottommost_file_compaction_delay={}", u32::MAX);
    let mut options = Options::default()
        .get_options_from_string(never)
        .expect("the pinned RocksDB has this option");
    options.set_block_based_table_factory(&blocks);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(limits::STATE_WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(3);
    // Deletions make each new file overlap the whole first level, which is then rewritten for it.
    options.set_max_bytes_for_level_base(4 * limits::STATE_WRITE_BUFFER_BYTES as u64);
    options.set_level_compaction_dynamic_level_bytes(true);
    options
}
