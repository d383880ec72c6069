//! Checks a profile in NetworkManager's keyfile format, and makes the file that a board stores.
//! NetworkManager judges the rest, when the board loads the file.
//!
//! Invariant: no error quotes a value, which may be a password.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;

/// The most bytes of a profile. One with its certificates inline has about 8 kB.
pub const BYTES_MAX: usize = 32 << 10;
/// Begins the name of each profile that skep has stored. skep never removes any other.
pub const PREFIX: &str = "skep-";

/// The types of connection that reach a LAN by themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Medium {
    Ethernet,
    Wifi,
}

impl Medium {
    /// Reads the type of a connection or of a device, in either of NetworkManager's spellings.
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "ethernet" | "802-3-ethernet" => Some(Self::Ethernet),
            "wifi" | "802-11-wireless" => Some(Self::Wifi),
            _ => None,
        }
    }
}

/// A profile that has passed the checks.
pub struct Keyfile {
    pub medium: Medium,
    groups: BTreeMap<String, BTreeMap<String, String>>,
}

/// One line of a profile.
pub struct Setting<'a> {
    pub group: &'a str,
    pub key: &'a str,
    pub value: &'a str,
}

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
    pub file_name: String,
    pub text: String,
}

/// # Errors
/// `name` cannot be part of a file's name on a board.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |letter: char| letter.is_alphanumeric() || "-_. ".contains(letter);
    if name.starts_with(char::is_alphanumeric) && name.chars().all(is_plain) && name.len() <= 100 {
        Ok(())
    } else {
        Err("rename the file: use up to 100 letters, digits, spaces, -, _ and dots".to_owned())
    }
}

fn canonical_group(name: &str) -> &str {
    match name {
        "802-11-wireless" => "wifi",
        "802-11-wireless-security" => "wifi-security",
        "802-3-ethernet" => "ethernet",
        other => other,
    }
}

impl Keyfile {
    /// # Errors
    /// The text is no keyfile, or a board without a login could not use it.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > BYTES_MAX {
            return Err(format!("it has more than {BYTES_MAX} bytes"));
        }
        let mut groups = BTreeMap::<String, BTreeMap<String, String>>::new();
        let mut group = None;
        for (line, number) in text.lines().map(str::trim_start).zip(1..) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let header = line.trim_end().strip_prefix('[');
            if let Some(name) = header.and_then(|rest| rest.strip_suffix(']')) {
                group = Some(canonical_group(name).to_owned());
                continue;
            }
            let setting = line.split_once('=').filter(|_| !line.contains('\0'));
            let Some((group, (key, value))) = group.as_ref().zip(setting) else {
                return Err(format!(
                    "line {number} is neither a [group] nor a key=value within one"
                ));
            };
            let keys = groups.entry(group.clone()).or_default();
            keys.insert(key.trim_end().to_owned(), value.trim_start().to_owned());
        }
        let kind = groups.get("connection").and_then(|keys| keys.get("type"));
        let medium = kind.and_then(|kind| Medium::parse(kind.trim_end()));
        let medium = medium.ok_or("[connection] needs type=wifi or type=ethernet")?;
        let keyfile = Self { medium, groups };
        keyfile.check_connection()?;
        keyfile.check_addresses()?;
        if medium == Medium::Wifi {
            keyfile.check_wifi()?;
        }
        Ok(keyfile)
    }

    /// Like [`Self::parse`], for a file that an owner has written.
    ///
    /// # Errors
    /// Also if NetworkManager would read another name or password than the owner sees. A spare would
    /// show that only once the board depends on it.
    pub fn parse_written(text: &str) -> Result<Self, String> {
        let keyfile = Self::parse(text)?;
        for Setting { group, key, value } in keyfile.settings() {
            if !["ssid", "psk", "identity", "password"].contains(&key) {
                continue;
            }
            let unescaped = value.replace(r"\\", "_");
            let inner = unescaped.trim_start_matches(r"\s").trim_end_matches(r"\s");
            if inner.contains('\\') {
                return Err(format!(
                    r"{key} of [{group}] has a single backslash: write each as \\"
                ));
            }
            if value.ends_with(char::is_whitespace) {
                return Err(format!(
                    r"{key} of [{group}] ends with a space: remove it, or write it as \s"
                ));
            }
        }
        Ok(keyfile)
    }

    pub fn settings(&self) -> impl Iterator<Item = Setting<'_>> {
        self.groups.iter().flat_map(|(group, keys)| {
            keys.iter()
                .map(move |(key, value)| Setting { group, key, value })
        })
    }

    /// Returns the empty string for a key that the profile lacks.
    pub fn value(&self, group: &str, key: &str) -> &str {
        let value = self.groups.get(group).and_then(|keys| keys.get(key));
        value.map_or("", String::as_str)
    }

    fn check_connection(&self) -> Result<(), String> {
        let autoconnect = self.value("connection", "autoconnect").trim_end();
        if !["", "true", "1"].contains(&autoconnect) {
            return Err("a board would not use it after a reboot: remove autoconnect".to_owned());
        }
        if !self.value("connection", "permissions").is_empty() {
            return Err("it works only while a user is logged in: remove permissions".to_owned());
        }
        Ok(())
    }

    fn check_wifi(&self) -> Result<(), String> {
        if self.value("wifi", "ssid").is_empty() {
            return Err("[wifi] needs the network's name as ssid".to_owned());
        }
        let password = self.value("wifi-security", "psk");
        let is_stored = ["", "0"].contains(&self.value("wifi-security", "psk-flags"));
        let is_hex = password.len() == 64 && password.bytes().all(|byte| byte.is_ascii_hexdigit());
        // The keyfile format writes a backslash, and some white space, as two characters.
        let length = password.len() - password.replace("\\\\", "\\_").matches('\\').count();
        match self.value("wifi-security", "key-mgmt").trim_end() {
            "" if !password.is_empty() => Err("[wifi-security] needs key-mgmt=wpa-psk".to_owned()),
            "wpa-psk" | "sae" if password.is_empty() || !is_stored => {
                Err("[wifi-security] needs the password as psk, and no psk-flags".to_owned())
            }
            "wpa-psk" if !is_hex && !(8..=63).contains(&length) => {
                Err("the psk of WPA2 has 8 to 63 characters".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Returns the values of `address1` and its like.
    fn addresses(&self) -> impl Iterator<Item = &String> {
        let keys = self.groups.get("ipv4").into_iter().flatten();
        keys.filter(|(key, _)| key.starts_with("address"))
            .map(|(_, value)| value)
    }

    /// NetworkManager only logs an invalid address, and goes on without it.
    fn check_addresses(&self) -> Result<(), String> {
        let is_address = |text: &str| text.trim().parse::<Ipv4Addr>().is_ok();
        for value in self.addresses() {
            let mut parts = value
                .split([',', ';'])
                .filter(|part| !part.trim().is_empty());
            let network = parts.next().and_then(|first| first.trim().split_once('/'));
            let is_valid = network.is_some_and(|(address, prefix)| {
                is_address(address) && prefix.parse().is_ok_and(|bits: u8| bits <= 32)
            });
            if !is_valid || !parts.all(is_address) {
                return Err("write an address of [ipv4] as address1=192.168.1.21/24".to_owned());
            }
        }
        for key in ["gateway", "dns"] {
            let mut parts = self.value("ipv4", key).split([';', ',']);
            let is_server = |part: &str| is_address(part.split('#').next().unwrap_or(part));
            if !parts.all(|part| part.trim().is_empty() || is_server(part)) {
                return Err(format!("{key} of [ipv4] is not an IPv4 address"));
            }
        }
        if self.value("ipv4", "method").trim_end() == "manual" && !self.has_static_address() {
            return Err("method=manual needs an address, as address1=192.168.1.21/24".to_owned());
        }
        Ok(())
    }

    pub fn has_static_address(&self) -> bool {
        self.addresses().next().is_some()
    }

    /// Returns the addresses that two boards of one LAN must not share.
    pub fn static_addresses(&self) -> Vec<String> {
        let address = |value: &String| value.split('/').next().unwrap_or("").trim().to_owned();
        self.addresses().map(address).collect()
    }

    /// Returns the file for a board. It has `priority` unless its owner has chosen one.
    pub fn stored(mut self, name: &str, priority: u32) -> StoredProfile {
        let connection = self.groups.entry("connection".to_owned()).or_default();
        connection.remove("uuid");
        connection.remove("timestamp");
        connection.insert("id".to_owned(), format!("{PREFIX}{name}"));
        connection
            .entry("autoconnect-priority".to_owned())
            .or_insert_with(|| priority.to_string());
        let content = self.text();
        let [first, second] = [content.clone(), content.chars().rev().collect()]
            .map(|text| crc32c::crc32c(text.as_bytes()));
        let uuid = format!("{first:08x}-736b-4570-8000-0000{second:08x}");
        let connection = self.groups.entry("connection".to_owned()).or_default();
        connection.insert("uuid".to_owned(), uuid.clone());
        StoredProfile {
            name: name.to_owned(),
            medium: self.medium,
            uuid,
            priority: self
                .value("connection", "autoconnect-priority")
                .trim()
                .parse()
                .unwrap_or(0),
            file_name: format!("{PREFIX}{name}-{first:08x}.nmconnection"),
            text: self.text(),
        }
    }

    fn text(&self) -> String {
        let mut text = String::new();
        for (group, keys) in &self.groups {
            let _ = writeln!(text, "[{group}]");
            for (key, value) in keys {
                let _ = writeln!(text, "{key}={value}");
            }
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WIFI: &str = "[connection]\r\nid=Home\r\nuuid=1\r\ntype=wifi\r\n\r\n# a comment\r\n\
        [wifi]\r\nssid=Home\r\n[wifi-security]\r\nkey-mgmt=wpa-psk\r\npsk=hunter2 #=[x]\r\n";

    #[test]
    fn a_changed_password_is_another_connection() {
        let stored = |text: &str| Keyfile::parse(text).unwrap().stored("home", 50);
        let first = stored(WIFI);
        assert!(first.text.contains("\npsk=hunter2 #=[x]\n"));
        assert!(first.text.contains("\nid=skep-home\n"));
        assert!(first == stored(&WIFI.replace("uuid=1", "uuid=2")));
        let second = stored(&WIFI.replace("hunter2", "hunter3"));
        assert!(first.uuid != second.uuid && first.file_name != second.file_name);
    }

    #[test]
    fn a_password_may_have_backslashes_and_outer_spaces_if_they_are_escaped() {
        let text = WIFI.replace("hunter2 #=[x]", r"\shunter\\secret\s");
        assert_eq!(Keyfile::parse_written(&text).err(), None);
    }

    #[test]
    fn what_would_strand_a_board_is_refused_without_the_password() {
        for (old, new, reason) in [
            ("type=wifi", "type=vpn", "type=wifi"),
            ("psk=hunter2 #=[x]", "psk hunter2", "line 11"),
            ("ssid=Home", "", "ssid"),
            ("hunter2 #=[x]", "hunter2", "8 to 63"),
            ("key-mgmt=wpa-psk", "", "key-mgmt"),
            ("hunter2", r"hunter\secret", "single backslash"),
            ("hunter2", r"hunter\\\2", "single backslash"),
            ("[x]", "[x] ", "ends with a space"),
            ("ssid=Home", "ssid=Home\t", "ends with a space"),
            (
                "[wifi-security]",
                "[wifi-security]\npsk-flags=1",
                "psk-flags",
            ),
            ("id=Home\r\nuuid", "autoconnect=false\nuuid", "reboot"),
            ("uuid=1", "permissions=user:pi;", "logged in"),
            (
                "[wifi]",
                "[ipv4]\nmethod=manual\n[wifi]",
                "needs an address",
            ),
            (
                "[wifi]",
                "[ipv4]\naddress1=10.0.0.300/24\n[wifi]",
                "address1=",
            ),
            ("[wifi]", "[ipv4]\naddress1=10.0.0.3\n[wifi]", "address1="),
            ("[wifi]", "[ipv4]\ngateway=router\n[wifi]", "gateway"),
        ] {
            let error = Keyfile::parse_written(&WIFI.replace(old, new))
                .err()
                .expect(new);
            assert!(
                error.contains(reason) && !error.contains("hunter"),
                "{error}"
            );
        }
    }
}
