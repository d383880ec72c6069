//! The file in which a board stores a profile. It begins with the owner's settings, which are the
//! profile's identity. Below a mark follows what the board has decided: the profile's place among
//! those of the same priority, and its adapter. NetworkManager takes the later of two lines.

use super::{Addressing, Keyfile, Medium, PREFIX, PRIORITY_MAX};
use std::cmp::Reverse;

const MARK: &str = "# skep has added the lines below.\n";

/// A profile as a board stores it.
#[derive(Clone, PartialEq, Eq)]
pub struct StoredProfile {
    /// That of the owner's file.
    pub name: String,
    pub medium: Medium,
    /// It follows from the content, so a changed profile is a second connection beside the first.
    pub uuid: String,
    /// Of several profiles that fit, NetworkManager boots with the one that has the highest.
    pub priority: i32,
    pub addressing: Addressing,
    /// It is for this board alone. The file does not record that.
    pub is_own: bool,
    /// It is for a cable, and its owner has named no interface. Wi-Fi names its network instead.
    pub needs_adapter: bool,
    /// The MAC address of the adapter on which it has worked, since names can swap. Empty until then.
    pub adapter: String,
    pub file_name: String,
    /// The owner's settings.
    pub text: String,
}

impl Keyfile {
    /// Returns the file for a board. It has `priority` unless its owner has chosen one.
    pub fn stored(mut self, name: &str, priority: i32) -> StoredProfile {
        if let Some(connection) = self.groups.get_mut("connection") {
            connection.remove("uuid");
            connection.remove("timestamp");
        }
        self.set_in_connection("id", format!("{PREFIX}{name}"));
        if self.entry("connection", "autoconnect-priority").is_none() {
            self.set_in_connection("autoconnect-priority", priority.to_string());
        }
        let content = self.text();
        let [first, second] = [content.clone(), content.chars().rev().collect()]
            .map(|text| crc32c::crc32c(text.as_bytes()));
        let uuid = format!("{first:08x}-736b-4570-8000-0000{second:08x}");
        self.set_in_connection("uuid", uuid);
        self.describe(
            format!("{PREFIX}{name}-{first:08x}.nmconnection"),
            self.text(),
        )
    }

    fn describe(&self, file_name: String, text: String) -> StoredProfile {
        let id = self.value("connection", "id");
        let names_interface = !self.value("connection", "interface-name").is_empty()
            || !self.value("ethernet", "mac-address").is_empty()
            || self.groups.contains_key("match");
        StoredProfile {
            name: id.trim_prefix(PREFIX).to_owned(),
            medium: self.medium,
            uuid: self.value("connection", "uuid").to_owned(),
            priority: self.priority(),
            addressing: self.addressing(),
            is_own: false,
            needs_adapter: self.medium == Medium::Ethernet && !names_interface,
            adapter: String::new(),
            file_name,
            text,
        }
    }
}

impl StoredProfile {
    /// Reads what [`Self::file_text`] has returned, also in an earlier version.
    pub fn read(file_name: &str, file_text: &str) -> Option<Self> {
        let (text, _) = file_text.split_once(MARK).unwrap_or((file_text, ""));
        let settings = Keyfile::read(text).ok()?;
        let whole = Keyfile::read(file_text).ok()?;
        let mut profile = settings.describe(file_name.to_owned(), text.to_owned());
        profile.priority = whole.priority();
        if profile.needs_adapter {
            profile.adapter = whole.value("ethernet", "mac-address").to_owned();
        }
        Some(profile)
    }

    pub fn file_text(&self) -> String {
        let mut added = String::new();
        if Keyfile::read(&self.text).is_ok_and(|written| written.priority() != self.priority) {
            added += &format!("[connection]\nautoconnect-priority={}\n", self.priority);
        }
        if !self.adapter.is_empty() {
            added += &format!("[ethernet]\nmac-address={}\n", self.adapter);
        }
        let mark = if added.is_empty() { "" } else { MARK };
        format!("{}{mark}{added}", self.text)
    }
}

/// Sorts each medium's profiles, the preferred one first, and gives each a priority of its own.
/// Among equals, NetworkManager would take whichever it has used last.
pub fn break_ties(profiles: &mut [StoredProfile]) {
    // Whoever has written a static address wants it, and a lease only if that fails.
    profiles.sort_by_cached_key(|profile| {
        (
            profile.medium,
            Reverse(profile.priority),
            !profile.is_own,
            !matches!(profile.addressing, Addressing::Static { .. }),
            profile.name.clone(),
            profile.uuid.clone(),
        )
    });
    for same_medium in profiles.chunk_by_mut(|one, other| one.medium == other.medium) {
        let mut ceiling = i32::MAX;
        for profile in same_medium {
            profile.priority = profile.priority.min(ceiling);
            ceiling = profile.priority.saturating_sub(1).max(-PRIORITY_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATIC: &str = "[ipv4]\nmethod=manual\naddress1=10.0.0.9/24\n";

    /// A name that begins with `own` is that of a board's own profile.
    fn wired(name: &str, lines: &str) -> StoredProfile {
        let keyfile = Keyfile::parse(&format!("[connection]\ntype=ethernet\n{lines}")).unwrap();
        StoredProfile {
            is_own: name.starts_with("own"),
            ..keyfile.stored(name, 50)
        }
    }

    #[test]
    fn one_directory_has_one_order() {
        for (first, second) in [
            (wired("own", ""), wired("a", STATIC)),
            (wired("z", STATIC), wired("a", "")),
            (wired("a", ""), wired("b", "")),
            (wired("z", "autoconnect-priority=51"), wired("own", STATIC)),
        ] {
            for mut profiles in [[first.clone(), second.clone()], [second, first.clone()]] {
                break_ties(&mut profiles);
                assert_eq!(profiles[0].name, first.name);
                assert!(profiles[0].priority > profiles[1].priority);

                let mut read = profiles.clone().map(|profile| {
                    StoredProfile::read(&profile.file_name, &profile.file_text()).unwrap()
                });
                break_ties(&mut read);
                assert_eq!(
                    read.map(|profile| profile.file_text()),
                    profiles.map(|profile| profile.file_text())
                );
            }
        }
    }

    #[test]
    fn only_a_profile_that_names_no_interface_gets_an_adapter() {
        for (lines, needs_adapter) in [
            (STATIC, true),
            ("[ethernet]\nmtu=1400", true),
            ("interface-name=eth1", false),
            ("[802-3-ethernet]\nmac-address=02:00:00:00:00:02", false),
            ("[match]\ndriver=r8152", false),
        ] {
            let mut profile = wired("cable", lines);
            assert_eq!(profile.needs_adapter, needs_adapter, "{lines}");
            if needs_adapter {
                profile.adapter = "02:00:00:00:00:01".to_owned();
            }
            let read = StoredProfile::read(&profile.file_name, &profile.file_text());
            assert!(read == Some(profile), "{lines}");
        }
    }
}
