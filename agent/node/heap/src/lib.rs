//! The static binary's allocator: dlmalloc, and a trim that returns its free pages to the kernel.
//!
//! The C library that zig links never returns small blocks, so each peak would be permanent.
//! dlmalloc has one heap for all threads and merges free neighbours, which suits a process of a few
//! megabytes. Allocators with pages for each thread and size need more than that when idle.

mod pages;

use dlmalloc::Dlmalloc;
use pages::Segments;
use std::alloc::{GlobalAlloc, Layout};
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A block of more bytes has a mapping of its own.
const SMALL_BYTES_MAX: usize = 256 << 10;
/// The alignment that any mapping has, in bytes.
const MAPPING_ALIGN: usize = 4096;
/// The heap grows by this many bytes. Only the pages that are written take memory.
const SEGMENT_BYTES: usize = 1 << 20;
/// A trim is skipped unless the heap has shrunk by this many bytes from its peak.
const TRIM_BYTES_MIN: usize = 64 << 10;

/// A memory allocator.
pub struct Heap {
    small: Mutex<SmallBlocks>,
    large_bytes: AtomicUsize,
}

struct SmallBlocks {
    dlmalloc: Dlmalloc<Segments>,
    live_bytes: usize,
    /// The most live bytes since the last trim.
    peak_bytes: usize,
}

impl SmallBlocks {
    /// Counts a block that has changed its size, unless that failed.
    fn count(&mut self, block: *mut u8, before: usize, after: usize) -> *mut u8 {
        if !block.is_null() {
            self.live_bytes = self.live_bytes - before + after;
            self.peak_bytes = self.peak_bytes.max(self.live_bytes);
        }
        block
    }

    /// dlmalloc itself frees only the end of a segment, and does not list its free blocks. So this
    /// allocates them all, the largest first, discards their pages and frees them again.
    fn trim(&mut self, page: usize) {
        const LINK: usize = size_of::<*mut u8>();
        self.dlmalloc.allocator_mut().may_grow = false;
        let mut taken = ptr::null_mut::<u8>();
        let mut bytes = self.peak_bytes.max(SEGMENT_BYTES);
        while bytes > page {
            // SAFETY: a block has `bytes` bytes and is aligned for a pointer. Its first word links
            // it to the one before, and only whole pages within the rest are discarded.
            unsafe {
                let block = self.dlmalloc.c_malloc(bytes);
                if block.is_null() {
                    bytes -= bytes / 16;
                    continue;
                }
                block
                    .cast::<*mut u8>()
                    .write(std::mem::replace(&mut taken, block));
                let start = (block.addr() + LINK).next_multiple_of(page);
                let end = (block.addr() + bytes) / page * page;
                if start < end {
                    libc::madvise(
                        block.with_addr(start).cast(),
                        end - start,
                        libc::MADV_DONTNEED,
                    );
                }
            }
        }
        while !taken.is_null() {
            // SAFETY: each block of the list was allocated above, and is freed once.
            unsafe {
                let next = taken.cast::<*mut u8>().read();
                self.dlmalloc.c_free(std::mem::replace(&mut taken, next));
            }
        }
        self.dlmalloc.allocator_mut().may_grow = true;
        self.peak_bytes = self.live_bytes;
    }
}

impl Heap {
    #[expect(clippy::new_without_default, reason = "a static needs a const fn")]
    pub const fn new() -> Self {
        let mut dlmalloc = Dlmalloc::new_with_allocator(Segments { may_grow: true });
        assert!(dlmalloc.set_granularity(SEGMENT_BYTES));
        Self {
            small: Mutex::new(SmallBlocks {
                dlmalloc,
                live_bytes: 0,
                peak_bytes: 0,
            }),
            large_bytes: AtomicUsize::new(0),
        }
    }

    /// Returns the bytes that are allocated.
    pub fn live_bytes(&self) -> usize {
        self.small().live_bytes + self.large_bytes.load(Relaxed)
    }

    /// Returns the free pages to the kernel. Does nothing if there was no peak since the last call.
    pub fn trim(&self) {
        let mut small = self.small();
        if small.peak_bytes - small.live_bytes >= TRIM_BYTES_MIN {
            small.trim(pages::size());
        }
    }

    fn small(&self) -> MutexGuard<'_, SmallBlocks> {
        self.small.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count_large(&self, block: *mut u8, before: usize, after: usize) -> *mut u8 {
        if !block.is_null() {
            self.large_bytes
                .fetch_add(after.wrapping_sub(before), Relaxed);
        }
        block
    }
}

fn is_large(layout: Layout) -> bool {
    layout.size() > SMALL_BYTES_MAX && layout.align() <= MAPPING_ALIGN
}

// SAFETY: a block's layout alone decides whether it is dlmalloc's or a mapping, so each block goes
// back to where it came from. Nothing allocates under the lock.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_large(layout) {
            return self.count_large(pages::map(layout.size()), 0, layout.size());
        }
        let mut small = self.small();
        // SAFETY: the layout is valid.
        let block = unsafe { small.dlmalloc.malloc(layout.size(), layout.align()) };
        small.count(block, 0, layout.size())
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is that of `alloc`, and the block has this size.
        unsafe {
            let block = self.alloc(layout);
            if !block.is_null() && !is_large(layout) {
                block.write_bytes(0, layout.size());
            }
            block
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_large(layout) {
            // SAFETY: the block is a mapping of this size, which the caller gives up.
            unsafe { libc::munmap(block.cast(), layout.size()) };
            self.count_large(block, layout.size(), 0);
            return;
        }
        let mut small = self.small();
        // SAFETY: dlmalloc allocated the block with this layout.
        unsafe { small.dlmalloc.free(block, layout.size(), layout.align()) };
        small.count(block, layout.size(), 0);
    }

    unsafe fn realloc(&self, block: *mut u8, old: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the block has the layout `old`, and that the new one
        // is valid.
        unsafe {
            let new = Layout::from_size_align_unchecked(bytes, old.align());
            match (is_large(old), is_large(new)) {
                (false, false) => {
                    let mut small = self.small();
                    let moved = small
                        .dlmalloc
                        .realloc(block, old.size(), old.align(), bytes);
                    small.count(moved, old.size(), bytes)
                }
                (true, true) => {
                    let moved = libc::mremap(block.cast(), old.size(), bytes, libc::MREMAP_MAYMOVE);
                    self.count_large(pages::or_null(moved), old.size(), bytes)
                }
                _ => {
                    let moved = self.alloc(new);
                    if !moved.is_null() {
                        ptr::copy_nonoverlapping(block, moved, old.size().min(bytes));
                        self.dealloc(block, old);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
