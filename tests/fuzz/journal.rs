//! Fuzzes log recovery after a torn last write. Recovery must return every acknowledged record and
//! nothing that was not written. Arbitrary bytes must not cause a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_control::wal::format::{Journal, Log, Write};

fuzz_target!(|bytes: &[u8]| {
    drop(Journal::recover(Log::Node, bytes));
    let Some((&[first, torn_at, torn_by], rest)) = bytes.split_first_chunk::<3>() else {
        return;
    };
    let payloads: Vec<&[u8]> = rest.split(|byte| *byte == b'|').collect();
    let mut file = Vec::new();
    let mut journal = Journal::new(Log::Node);
    let begun = journal.replace(u64::from(first), &payloads[..1]);
    apply_write(&mut file, &begun, usize::MAX);
    let Some((last, middle)) = payloads[1..].split_last() else {
        return;
    };
    for payload in middle {
        apply_write(&mut file, &journal.append(payload), usize::MAX);
    }
    // The last write reaches the disk only in part, and with one corrupt byte.
    let write = journal.append(last);
    let before = file.len();
    apply_write(&mut file, &write, usize::from(torn_at));
    if let Some(byte) = file.get_mut(before + usize::from(torn_by)) {
        *byte ^= 1;
    }
    file.resize(file.len() + 4096, 0);
    let read = Journal::recover(Log::Node, &file).expect("a torn tail is no damage");
    let acknowledged = &payloads[..payloads.len() - 1];
    assert_eq!(&read.payloads[..acknowledged.len()], acknowledged);
    let more = &read.payloads[acknowledged.len()..];
    assert!(
        more.is_empty() || more == [*last],
        "what was never written is read"
    );
});

/// Applies the first `length` bytes of a write to the file.
fn apply_write(file: &mut Vec<u8>, write: &Write, length: usize) {
    let (at, bytes) = match write {
        Write::At { offset, bytes, .. } => (usize::try_from(*offset).unwrap_or(0), bytes),
        Write::Replace { bytes, .. } => {
            file.clear();
            (0, bytes)
        }
    };
    file.resize(at.max(file.len()), 0);
    file.truncate(at);
    file.extend(bytes.iter().take(length));
}
