//! Converts POSIX ACLs between the kernel's extended attributes and the text of `tar --acls`.

/// The names of one kind of ACL.
pub(crate) struct AclKind {
    pub(crate) xattr: &'static [u8],
    pub(crate) pax_key: &'static [u8],
}

pub(crate) const KINDS: [AclKind; 2] = [
    AclKind {
        xattr: b"system.posix_acl_access",
        pax_key: b"SCHILY.acl.access",
    },
    AclKind {
        xattr: b"system.posix_acl_default",
        pax_key: b"SCHILY.acl.default",
    },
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

pub(crate) fn to_text(value: &[u8]) -> Option<String> {
    let line = |&[tag, _, bits, _, id @ ..]: &[u8; 8]| {
        let (_, word, names) = TAGS.iter().find(|(known, ..)| *known == tag)?;
        let id = names.map_or_else(String::new, |_| u32::from_le_bytes(id).to_string());
        let rights = RIGHTS.map(|(bit, letter)| if bits & bit == 0 { '-' } else { letter });
        Some(format!("{word}:{id}:{}\n", String::from_iter(rights)))
    };
    let (entries, _) = value.strip_prefix(&VERSION)?.as_chunks();
    entries.iter().map(line).collect()
}

/// Like GNU tar, looks up a name on this machine unless its number follows the rights.
pub(crate) fn from_text(text: &str) -> Option<Vec<u8>> {
    let mut entries = Vec::new();
    for line in text.split([',', '\n']).filter(|line| !line.is_empty()) {
        let mut fields = line.split('#').next()?.trim().split(':');
        let word = fields.next()?;
        let name = fields.next()?;
        let rights = fields.next()?;
        let (tag, _, names) = TAGS
            .iter()
            .find(|(_, known, names)| *known == word && names.is_none() == name.is_empty())?;
        let number = fields.next().unwrap_or(name).parse().ok();
        let id = match names {
            Some(file) => number.or_else(|| look_up(file, name))?,
            None => u32::MAX,
        };
        let granted = RIGHTS.iter().filter(|(_, letter)| rights.contains(*letter));
        entries.push((*tag, id, granted.map(|(bit, _)| bit).sum::<u8>()));
    }
    entries.sort_unstable();
    let entries = entries
        .into_iter()
        .flat_map(|(tag, id, bits)| [[tag, 0, bits, 0], id.to_le_bytes()]);
    Some(VERSION.into_iter().chain(entries.flatten()).collect())
}

fn look_up(file: &str, name: &str) -> Option<u32> {
    let text = std::fs::read_to_string(file).ok()?;
    let mut lines = text.lines();
    let line = lines.find(|line| line.split(':').next() == Some(name))?;
    line.split(':').nth(2)?.parse().ok()
}
