//! Converts POSIX ACLs between the kernel's extended attributes and the text of `tar --acls`.

/// The attribute and the PAX key of each kind of ACL.
pub(super) const KINDS: [(&[u8], &[u8]); 2] = [
    (b"system.posix_acl_access", b"SCHILY.acl.access"),
    (b"system.posix_acl_default", b"SCHILY.acl.default"),
];
const VERSION: [u8; 4] = 2_u32.to_le_bytes();
/// Each tag, its word, and the file that has the names of its IDs.
const TAGS: [(u8, &str, Option<&str>); 6] = [
    (1, "user", None),
    (2, "user", Some("/etc/passwd")),
    (4, "group", None),
    (8, "group", Some("/etc/group")),
    (16, "mask", None),
    (32, "other", None),
];
const RIGHTS: [(u8, char); 3] = [(4, 'r'), (2, 'w'), (1, 'x')];

pub(super) fn to_text(value: &[u8]) -> Option<String> {
    let line = |&[tag, _, bits, _, id @ ..]: &[u8; 8]| {
        let (_, word, names) = TAGS.iter().find(|it| it.0 == tag)?;
        let id = names.map_or_else(String::new, |_| u32::from_le_bytes(id).to_string());
        let rights = RIGHTS.map(|(bit, letter)| if bits & bit == 0 { '-' } else { letter });
        Some(format!("{word}:{id}:{}\n", String::from_iter(rights)))
    };
    value
        .strip_prefix(&VERSION)?
        .as_chunks()
        .0
        .iter()
        .map(line)
        .collect()
}

/// Like GNU tar, looks up a name on this machine unless its number follows the rights.
pub(super) fn from_text(text: &str) -> Option<Vec<u8>> {
    let mut entries = Vec::new();
    for line in text.split([',', '\n']).filter(|it| !it.is_empty()) {
        let mut fields = line.split('#').next()?.trim().split(':');
        let (word, name, rights) = (fields.next()?, fields.next()?, fields.next()?);
        let (tag, _, names) = TAGS
            .iter()
            .find(|it| it.1 == word && it.2.is_none() == name.is_empty())?;
        let number = fields.next().unwrap_or(name).parse().ok();
        let id = names.map_or(Some(u32::MAX), |it| number.or_else(|| look_up(it, name)))?;
        let granted = RIGHTS.iter().filter(|it| rights.contains(it.1));
        entries.push((*tag, id, granted.map(|it| it.0).sum::<u8>()));
    }
    entries.sort_unstable();
    let entries = entries
        .into_iter()
        .flat_map(|(tag, id, bits)| [[tag, 0, bits, 0], id.to_le_bytes()]);
    Some(VERSION.into_iter().chain(entries.flatten()).collect())
}

fn look_up(file: &str, name: &str) -> Option<u32> {
    let text = std::fs::read_to_string(file).ok()?;
    let line = text.lines().find(|it| it.split(':').next() == Some(name))?;
    line.split(':').nth(2)?.parse().ok()
}
