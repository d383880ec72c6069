//! Reduces resident memory by dropping this program's code and constant pages.
//!
//! The kernel maps 64 kB around each page fault, so startup leaves nearly the whole binary mapped,
//! and most of it is never used again.
//!
//! Invariant: dropping pages does not change behaviour. They are faulted in again from the page
//! cache when needed.

use std::fs;
use std::ops::Range;

/// Drops the program's code and constant pages with `MADV_DONTNEED`.
pub fn release_pages() {
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    for range in releasable_ranges(&maps, release_pages as fn() as usize) {
        // SAFETY: the range is one whole private mapping of this program's file that was never
        // written to, so its contents are identical to the file's.
        let ret = unsafe {
            libc::madvise(
                range.start as *mut libc::c_void,
                range.len(),
                libc::MADV_DONTNEED,
            )
        };
        if ret != 0 {
            let error = std::io::Error::last_os_error();
            log::debug!("failed to release unused code pages: {error}");
        }
    }
}

/// A file mapping, parsed from a line of `/proc/PID/maps`.
struct Mapping<'a> {
    range: Range<usize>,
    perms: &'a str,
    offset: usize,
    /// Device and inode.
    file: (&'a str, &'a str),
}

/// Returns the code and constant ranges of the program that contains the address `address`.
///
/// Constants are the read-only mapping at file offset 0. Data relocated by the loader (RELRO) may
/// also be read-only, but is never at offset 0.
fn releasable_ranges(maps: &str, address: usize) -> Vec<Range<usize>> {
    let files: Vec<Mapping<'_>> = maps.lines().filter_map(parse_mapping).collect();
    let is_code =
        |mapping: &&Mapping<'_>| mapping.perms == "r-xp" && mapping.range.contains(&address);
    let Some(code) = files.iter().find(is_code) else {
        return Vec::new();
    };
    let constants = files.iter().filter(|mapping| {
        mapping.file == code.file && mapping.perms == "r--p" && mapping.offset == 0
    });
    let ranges = constants.chain([code]);
    ranges.map(|mapping| mapping.range.clone()).collect()
}

fn parse_mapping(line: &str) -> Option<Mapping<'_>> {
    let mut fields = line.split_whitespace();
    let number = |hex| usize::from_str_radix(hex, 16).ok();
    let (start, end) = fields.next()?.split_once('-')?;
    let mapping = Mapping {
        range: number(start)?..number(end)?,
        perms: fields.next()?,
        offset: number(fields.next()?)?,
        file: (fields.next()?, fields.next()?),
    };
    fields.next()?.starts_with('/').then_some(mapping)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The mappings of a node's binary, including a RELRO segment.
    const MAPS: &str = "\
01000000-012a0000 r--p 00000000 fe:00 10043656    /usr/bin/skep
012a0000-01adb000 r-xp 0029f000 fe:00 10043656    /usr/bin/skep
01adb000-01b51000 r--p 00ad9000 fe:00 10043656    /usr/bin/skep
01b51000-01b56000 rw-p 00b4e000 fe:00 10043656    /usr/bin/skep
01b56000-01b57000 rw-p 00000000 00:00 0
01b57000-01b58000 rwxp 0029f000 fe:00 10043656    /usr/bin/skep
7f0000000000-7f0000001000 r--p 00000000 fe:00 77  /usr/lib/libc.so.6
7f0000001000-7f0000002000 r-xp 00001000 fe:00 77  /usr/lib/libc.so.6
7fff19d5a000-7fff19d5c000 r-xp 00000000 00:00 0   [vdso]
7fff19d5c000-7fff19d5d000 r-xp 00000000 00:00 0
";

    #[test]
    fn selects_only_the_programs_code_and_constants() {
        let own = [0x100_0000..0x12a_0000, 0x12a_0000..0x1ad_b000];
        assert_eq!(releasable_ranges(MAPS, 0x12a_0010), own);
        let elsewhere = [
            0x100_0000,
            0x1ad_b000,
            0x1b5_1000,
            0x1b5_7000,
            0x7fff_19d5_a000,
            0,
        ];
        for address in elsewhere {
            assert!(releasable_ranges(MAPS, address).is_empty(), "{address:x}");
        }
        assert!(releasable_ranges("", 0).is_empty());
    }

    #[test]
    fn the_program_keeps_running_after_its_pages_are_dropped() {
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        assert!(!releasable_ranges(&maps, release_pages as fn() as usize).is_empty());
        release_pages();
        release_pages();
    }
}
