//! Keeps one marked block at the end of the firmware's `config.txt`.
//!
//! Invariant: every line outside that block stays as it is.

use crate::{failed, write_synced};
use std::path::Path;

const PATH: &str = "/boot/firmware/config.txt";
const BEGIN: &str = "# skep os apply writes the lines from here";
const END: &str = "# to here.";

/// Returns `old` with `lines` as its block. Without any line, it has no block.
fn with_block(old: &str, lines: &str) -> String {
    let mut new = old.to_owned();
    if let Some((before, rest)) = old.split_once(BEGIN)
        && let Some((_, after)) = rest.split_once(END)
    {
        new = format!("{before}{}", after.trim_start_matches(['\r', '\n']));
    }
    if !lines.trim().is_empty() {
        if !new.is_empty() && !new.ends_with('\n') {
            new.push('\n');
        }
        // The file may end within the section of one model, and so may the lines.
        new += &format!("{BEGIN}\n[all]\n{}\n[all]\n{END}\n", lines.trim());
    }
    new
}

/// Returns the new file, or `None` if the board has that block already.
pub(crate) fn prepare(lines: &str) -> Result<Option<String>, String> {
    let path = Path::new(PATH);
    if lines.contains(BEGIN) || lines.contains(END) {
        return Err(
            "the release's config.txt must have only your own lines, without skep's marks"
                .to_owned(),
        );
    }
    if !path.exists() {
        return Err(format!(
            "the board has no {PATH}: take config.txt out of the release, or skip this board"
        ));
    }
    let old = std::fs::read_to_string(path).map_err(failed("read", path))?;
    Ok(Some(with_block(&old, lines)).filter(|new| *new != old))
}

pub(crate) fn write(lines: &str) -> Result<(), String> {
    prepare(lines)?.map_or(Ok(()), |new| write_synced(Path::new(PATH), new.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_block_is_replaced_and_removed_and_the_rest_stays() {
        let first = with_block("[cm4]\notg_mode=1", "dtparam=spi=on\n");
        assert!(
            first.starts_with("[cm4]\notg_mode=1\n#") && first.contains("[all]\ndtparam=spi=on\n")
        );
        assert_eq!(with_block(&first, "dtparam=spi=on"), first);
        let second = with_block(&(first + "by_hand=1\n"), "dtparam=i2c=on");
        assert!(!second.contains("spi") && second.contains("i2c"));
        assert_eq!(with_block(&second, ""), "[cm4]\notg_mode=1\nby_hand=1\n");
    }
}
