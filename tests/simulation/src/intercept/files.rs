//! The calls on files that a disk's faults affect. All others go to the real files.

use std::ffi::CStr;
use std::path::Path;

use libc::{c_char, c_int, c_void};

use super::{returned, status};
use crate::kernel::disk;

intercept! {
    fn fsync(file: c_int) -> c_int {
        status(disk::sync(file))
    }

    fn fdatasync(file: c_int) -> c_int {
        status(disk::sync(file))
    }

    fn pread(file: c_int, _bytes: *mut c_void, _length: usize, _offset: i64) -> isize {
        returned(Err(disk::read(file).err()?))
    }

    fn pread64(file: c_int, _bytes: *mut c_void, _length: usize, _offset: i64) -> isize {
        returned(Err(disk::read(file).err()?))
    }

    fn pwrite64(file: c_int, _bytes: *const c_void, length: usize, offset: i64) -> isize {
        let offset = offset as usize;
        returned(Err(disk::write(file, offset..offset + length).err()?))
    }

    fn link(_from: *const c_char, to: *const c_char) -> c_int {
        disk::link(Path::new(unsafe { CStr::from_ptr(to) }.to_str().ok()?));
        None
    }

    // RocksDB reserves megabytes beyond the end of its files, which tmpfs would fill with zeros.
    fn fallocate(_file: c_int, mode: c_int, _offset: i64, _length: i64) -> c_int {
        (mode == libc::FALLOC_FL_KEEP_SIZE).then_some(0)
    }
}
