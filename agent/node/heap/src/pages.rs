//! Anonymous memory from the kernel, for dlmalloc's segments and for large blocks.

use std::ptr;

/// Maps `bytes` of zeros. Returns null if the kernel refuses.
pub(crate) fn map(bytes: usize) -> *mut u8 {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: the kernel chooses the address, so no existing memory is affected.
    or_null(unsafe { libc::mmap(ptr::null_mut(), bytes, access, flags, -1, 0) })
}

pub(crate) fn or_null(mapped: *mut libc::c_void) -> *mut u8 {
    match mapped {
        libc::MAP_FAILED => ptr::null_mut(),
        start => start.cast(),
    }
}

/// Returns the size of a page, which is 16 KiB on a Pi 5.
pub(crate) fn size() -> usize {
    // SAFETY: the call has no preconditions.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.unsigned_abs() as usize
}

/// The source of dlmalloc's segments. It never unmaps one: a trim frees their pages.
pub(crate) struct Segments {
    pub(crate) may_grow: bool,
}

// SAFETY: `alloc` returns a new mapping of the stated size, which stays valid.
unsafe impl dlmalloc::Allocator for Segments {
    fn alloc(&self, bytes: usize) -> (*mut u8, usize, u32) {
        let start = if self.may_grow {
            map(bytes)
        } else {
            ptr::null_mut()
        };
        if !start.is_null() {
            // SAFETY: the range is the new mapping. A huge page would fill the holes of a trim.
            unsafe { libc::madvise(start.cast(), bytes, libc::MADV_NOHUGEPAGE) };
        }
        (start, bytes, 0)
    }

    fn remap(&self, _: *mut u8, _: usize, _: usize, _: bool) -> *mut u8 {
        ptr::null_mut()
    }

    fn free_part(&self, _: *mut u8, _: usize, _: usize) -> bool {
        false
    }

    fn free(&self, _: *mut u8, _: usize) -> bool {
        false
    }

    fn can_release_part(&self, _: u32) -> bool {
        false
    }

    fn allocates_zeros(&self) -> bool {
        true
    }

    fn page_size(&self) -> usize {
        size()
    }
}
