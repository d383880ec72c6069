//! A buffer that takes memory only where it has been written. A zeroed `Vec` would take all of it
//! at once, because the release's allocator writes the zeros.

use std::ops::{Deref, DerefMut};
use std::{io, ptr, slice};

/// An anonymous memory mapping, initially zero.
pub(super) struct Pages {
    start: *mut libc::c_void,
    length: usize,
}

// SAFETY: the value is the only owner of its mapping, as a `Box` would be.
unsafe impl Send for Pages {}

impl Pages {
    pub(super) fn map(length: usize) -> io::Result<Self> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: the kernel chooses the address, so no existing memory is affected.
        match unsafe { libc::mmap(ptr::null_mut(), length, access, flags, -1, 0) } {
            libc::MAP_FAILED => Err(io::Error::last_os_error()),
            start => Ok(Self { start, length }),
        }
    }

    /// Discards the content, and returns its memory to the kernel.
    pub(super) fn clear(&mut self) {
        // SAFETY: the range is this mapping, which nothing borrows. It stays mapped, and reads as
        // zeros. If the call fails, the pages merely stay.
        unsafe { libc::madvise(self.start, self.length, libc::MADV_DONTNEED) };
    }
}

impl Deref for Pages {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the mapping is readable and initialised, and lives as long as `self`.
        unsafe { slice::from_raw_parts(self.start.cast(), self.length) }
    }
}

impl DerefMut for Pages {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`. The mapping is writable, and the borrow is exclusive.
        unsafe { slice::from_raw_parts_mut(self.start.cast(), self.length) }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: the range is this mapping, which nothing borrows.
        unsafe { libc::munmap(self.start, self.length) };
    }
}
