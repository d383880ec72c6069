//! Tests of a private heap.

use super::*;
use std::collections::BTreeSet;

/// A block that is filled with one byte, and checks that when it is freed.
struct Block<'a> {
    heap: &'a Heap,
    pointer: *mut u8,
    layout: Layout,
}

const FILL: u8 = 0xa5;

impl<'a> Block<'a> {
    fn new(heap: &'a Heap, bytes: usize, align: usize) -> Self {
        let layout = Layout::from_size_align(bytes, align).unwrap();
        // SAFETY: no test asks for 0 bytes.
        let pointer = unsafe { heap.alloc_zeroed(layout) };
        let mut block = Self {
            heap,
            pointer,
            layout,
        };
        assert!(*block.bytes() == vec![0; bytes]);
        block.bytes().fill(FILL);
        block
    }

    fn bytes(&mut self) -> &mut [u8] {
        assert!(!self.pointer.is_null() && self.pointer.addr().is_multiple_of(self.layout.align()));
        // SAFETY: the block owns these bytes.
        unsafe { std::slice::from_raw_parts_mut(self.pointer, self.layout.size()) }
    }

    fn resize(&mut self, bytes: usize) {
        let kept = self.layout.size().min(bytes);
        // SAFETY: the block has this layout, and `bytes` afterwards.
        unsafe {
            self.pointer = self.heap.realloc(self.pointer, self.layout, bytes);
            self.pointer.add(kept).write_bytes(FILL, bytes - kept);
        }
        self.layout = Layout::from_size_align(bytes, self.layout.align()).unwrap();
    }
}

impl Drop for Block<'_> {
    fn drop(&mut self) {
        assert!(self.bytes().iter().all(|it| *it == FILL));
        // SAFETY: the block has this layout.
        unsafe { self.heap.dealloc(self.pointer, self.layout) };
    }
}

fn is_resident(page: usize) -> bool {
    let mut state = 0;
    // SAFETY: the kernel writes one byte for one page.
    let result = unsafe { libc::mincore(ptr::without_provenance_mut(page), 1, &mut state) };
    assert_eq!(result, 0);
    state & 1 == 1
}

#[test]
fn a_trim_frees_the_pages_between_the_survivors_of_a_peak() {
    for page in [pages::size(), 16 << 10] {
        let heap = Heap::new();
        let blocks: Vec<_> = (0..100_000)
            .map(|n| Block::new(&heap, 16 + n % 300, 8))
            .collect();
        let used: BTreeSet<_> = blocks
            .iter()
            .map(|it| it.pointer.addr() & !(pages::size() - 1))
            .collect();
        let _survivors: Vec<_> = blocks.into_iter().step_by(2_000).collect();
        assert!(used.iter().all(|it| is_resident(*it)));
        heap.small().trim(page);
        let left = used.iter().filter(|it| is_resident(**it)).count();
        assert!(
            left < used.len() / 5,
            "{left} of {} with pages of {page}",
            used.len()
        );
    }
}

#[test]
fn blocks_keep_their_content_through_resizes_and_trims_in_other_threads() {
    let heap = Heap::new();
    let sizes = [1, 100, 5_000, SMALL_BYTES_MAX, SMALL_BYTES_MAX + 1, 3 << 20];
    std::thread::scope(|scope| {
        for align in [1, 16, 64, MAPPING_ALIGN, 1 << 16] {
            let heap = &heap;
            scope.spawn(move || {
                for from in sizes {
                    let _blocks = sizes.map(|to| {
                        let mut block = Block::new(heap, from, align);
                        block.resize(to);
                        heap.trim();
                        block
                    });
                }
            });
        }
    });
    assert_eq!(heap.live_bytes(), 0);
}
