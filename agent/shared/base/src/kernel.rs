//! The version of the running kernel.

/// Returns whether the kernel has at least this version.
pub fn is_at_least(major: u32, minor: u32) -> bool {
    let system = rustix::system::uname();
    parse_version(&system.release().to_string_lossy()) >= (major, minor)
}

fn parse_version(release: &str) -> (u32, u32) {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    let mut next = || {
        numbers
            .next()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    };
    (next(), next())
}

#[test]
fn versions_compare_by_number() {
    assert_eq!(parse_version("6.12.34+rpt-rpi-v8"), (6, 12));
    assert_eq!(parse_version("6.8-rc1"), (6, 8));
}
