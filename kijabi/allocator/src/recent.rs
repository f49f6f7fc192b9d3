//! The blocks that a thread has freed last, which it takes again first.
//!
//! mimalloc reuses a freed block only after all other free blocks of its page, and by then the block
//! may have left the processor's cache. A request builds and drops thousands of small blocks.

#![allow(unsafe_code, reason = "a free block holds the link to the next")]

use std::cell::Cell;
use std::ptr::null_mut;

/// The largest block that is kept.
pub(crate) const BLOCK_BYTES_MAX: usize = 8 << 10;
/// What a thread keeps at most.
const KEPT_BYTES_MAX: usize = 512 << 10;
/// Larger blocks are freed first when that is reached: these make up the trees of requests.
const HOT_BYTES_MAX: usize = 768;
/// Sizes up to this are rounded to 16 bytes, larger ones to a quarter of a power of two: mimalloc's own
/// classes, so the rounding costs no memory.
const LINEAR_BYTES_MAX: usize = 128;
const CLASSES: usize = Class::of(BLOCK_BYTES_MAX).index + 1;

/// Blocks that can stand in for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Class {
    index: usize,
    bytes: usize,
}

impl Class {
    /// `size` is from 1 to [`BLOCK_BYTES_MAX`].
    #[inline]
    pub(crate) const fn of(size: usize) -> Self {
        let last = size.wrapping_sub(1);
        if size <= LINEAR_BYTES_MAX {
            return Self { index: last >> 4, bytes: (last | 15).wrapping_add(1) };
        }
        let step = last.ilog2().wrapping_sub(2) as usize;
        let index = (step << 2).wrapping_add(last >> step).wrapping_sub(16);
        Self { index, bytes: (last >> step).wrapping_add(1) << step }
    }
}

struct Recent {
    /// For each class the block freed last, whose first bytes point to the one before.
    heads: [Cell<*mut u8>; CLASSES],
    /// Bytes that may still be kept; none on a thread that keeps nothing.
    room: Cell<usize>,
    is_on: Cell<bool>,
}

thread_local! {
    static RECENT: Recent = const {
        let heads = [const { Cell::new(null_mut()) }; CLASSES];
        Recent { heads, room: Cell::new(0), is_on: Cell::new(false) }
    };
}

/// A block of the class, aligned to 16 bytes; null if there is no memory.
#[inline]
pub(crate) fn take(class: Class) -> *mut u8 {
    RECENT.with(|recent| {
        let head = &recent.heads[class.index];
        let block = head.get();
        if block.is_null() {
            return unsafe { libmimalloc_sys::mi_malloc(class.bytes).cast() };
        }
        head.set(unsafe { block.cast::<*mut u8>().read() });
        recent.room.set(recent.room.get().wrapping_add(class.bytes));
        block
    })
}

/// Frees a block.
///
/// # Safety
/// `block` came from [`take`] with this class, on any thread, and is not used any more.
#[inline]
pub(crate) unsafe fn put(block: *mut u8, class: Class) {
    RECENT.with(|recent| {
        let Some(room) = recent.room.get().checked_sub(class.bytes) else {
            return unsafe { overflow(block) };
        };
        let head = &recent.heads[class.index];
        unsafe { block.cast::<*mut u8>().write(head.get()) };
        head.set(block);
        recent.room.set(room);
    });
}

/// Makes room; if need be it starts afresh, or sizes that are no longer asked for would stay for good.
#[inline(never)]
unsafe fn overflow(block: *mut u8) {
    unsafe { libmimalloc_sys::mi_free(block.cast()) };
    if is_on() && free_above(HOT_BYTES_MAX) < KEPT_BYTES_MAX / 8 {
        reset(true);
    }
}

/// Frees the kept blocks that are larger than `bytes`, and returns the room that there is then.
fn free_above(bytes: usize) -> usize {
    RECENT.with(|recent| {
        let larger =
            |class: &Class| (class.bytes < BLOCK_BYTES_MAX).then(|| Class::of(class.bytes + 1));
        for class in std::iter::successors(Some(Class::of(bytes + 1)), larger) {
            let mut block = recent.heads[class.index].replace(null_mut());
            while !block.is_null() {
                let next = unsafe { block.cast::<*mut u8>().read() };
                unsafe { libmimalloc_sys::mi_free(block.cast()) };
                recent.room.set(recent.room.get() + class.bytes);
                block = next;
            }
        }
        recent.room.get()
    })
}

/// Whether this thread keeps blocks.
pub(crate) fn is_on() -> bool {
    RECENT.with(|recent| recent.is_on.get())
}

/// Frees what this thread has kept, and says whether it keeps blocks from now on.
pub(crate) fn reset(is_on: bool) {
    free_above(0);
    RECENT.with(|recent| {
        recent.room.set(if is_on { KEPT_BYTES_MAX } else { 0 });
        recent.is_on.set(is_on);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept_bytes() -> usize {
        let classes = (1..=BLOCK_BYTES_MAX).map(Class::of);
        let mut classes: Vec<Class> = classes.collect();
        classes.dedup();
        let length = |class: &Class| {
            let first = RECENT.with(|recent| recent.heads[class.index].get());
            let next = |block: &*mut u8| Some(unsafe { block.cast::<*mut u8>().read() });
            let blocks = std::iter::successors(Some(first), |block| {
                if block.is_null() { None } else { next(block) }
            });
            blocks.count() - 1
        };
        classes.iter().map(|class| length(class) * class.bytes).sum()
    }

    #[test]
    fn a_class_holds_its_sizes_and_is_one_of_mimalloc() {
        let mut before = Class::of(1);
        for size in 1..=BLOCK_BYTES_MAX {
            let class = Class::of(size);
            assert!(class.bytes >= size && class.bytes.is_multiple_of(16), "{size}");
            if class != before {
                assert_eq!((class.index, size), (before.index + 1, before.bytes + 1));
                assert_eq!(unsafe { libmimalloc_sys::mi_good_size(size) }, class.bytes);
            }
            before = class;
        }
    }

    #[test]
    fn large_blocks_make_room_before_small_ones() {
        let (small, large) = (Class::of(HOT_BYTES_MAX), Class::of(4_000));
        let (hot, cold): (_, Vec<_>) = (take(small), (0..500).map(|_| take(large)).collect());
        reset(true);
        unsafe { put(hot, small) };
        for block in cold {
            unsafe { put(block, large) };
        }
        assert_eq!(kept_bytes() + RECENT.with(|recent| recent.room.get()), KEPT_BYTES_MAX);
        assert_eq!(RECENT.with(|recent| recent.heads[small.index].get()), hot);
        reset(false);
    }

    #[test]
    fn the_block_freed_last_comes_first_and_little_is_kept() {
        let class = Class::of(600);
        let blocks: Vec<_> = (0..5_000).map(|_| take(class)).collect();
        unsafe { put(blocks[0], class) };
        assert_eq!(kept_bytes(), 0, "a thread keeps nothing unless it asks to");
        reset(true);
        for block in &blocks[1..] {
            unsafe { put(*block, class) };
        }
        assert!((1..=KEPT_BYTES_MAX).contains(&kept_bytes()));
        let again = take(class);
        assert_eq!(again, blocks[4_999]);
        unsafe { put(again, class) };
        reset(false);
        assert_eq!(kept_bytes(), 0);
    }
}
