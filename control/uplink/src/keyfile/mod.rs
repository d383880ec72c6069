//! Checks a profile in NetworkManager's keyfile format, and makes the file that a board stores.
//! NetworkManager judges the rest, when the board loads the file.
//!
//! Invariant: no error quotes a value, which may be a password.

mod stored;
mod typed;

pub use stored::{StoredProfile, break_ties};

use ipnet::Ipv4Net;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;

/// The most bytes of a profile. One with its certificates inline has about 8 kB.
pub const BYTES_MAX: usize = 32 << 10;
/// Begins the name of each profile that skep has stored. skep never removes any other.
pub const PREFIX: &str = "skep-";
/// The highest priority that NetworkManager takes. The lowest is its negative.
pub const PRIORITY_MAX: i32 = 999;
const BYTE_ORDER_MARK: char = '\u{feff}';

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

/// How a profile gets its IPv4 address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addressing {
    Dhcp,
    Static {
        address: Ipv4Net,
        gateway: Option<Ipv4Addr>,
    },
    Ipv6Only,
    /// It is no way into a LAN, as a hotspot or the port of a bridge.
    Other,
}

/// The settings of a profile.
pub struct Keyfile {
    pub medium: Medium,
    groups: BTreeMap<String, BTreeMap<String, Entry>>,
}

struct Entry {
    value: String,
    line: usize,
}

/// One line of a profile.
pub struct Setting<'a> {
    pub group: &'a str,
    pub key: &'a str,
    pub value: &'a str,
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

/// Returns whether each character of this key's value counts, as in a password.
fn is_free_text(key: &str) -> bool {
    ["ssid", "psk", "identity", "anonymous-identity"].contains(&key) || key.ends_with("password")
}

/// Returns the lines that are not empty, with their numbers.
fn numbered_lines(text: &str) -> impl Iterator<Item = (&str, usize)> {
    let lines = text.trim_start_matches(BYTE_ORDER_MARK).lines();
    let numbered = lines.map(str::trim_start).zip(1..);
    numbered.filter(|(line, _)| !line.is_empty())
}

fn header(line: &str) -> Option<&str> {
    let name = line.trim_end().strip_circumfix('[', ']')?;
    Some(canonical_group(name))
}

impl Keyfile {
    /// Reads any profile for a cable or for Wi-Fi, also one that is not skep's.
    ///
    /// # Errors
    /// The text is no such keyfile.
    pub fn read(text: &str) -> Result<Self, String> {
        let mut groups = BTreeMap::<String, BTreeMap<String, Entry>>::new();
        let mut group = None;
        for (line, number) in numbered_lines(text).filter(|(line, _)| !line.starts_with('#')) {
            if let Some(name) = header(line) {
                group = Some(name);
                continue;
            }
            let setting = line.split_once('=').filter(|_| !line.contains('\0'));
            let Some((group, (key, value))) = group.zip(setting) else {
                return Err(format!(
                    "line {number} is neither a [group] nor a key=value within one"
                ));
            };
            let key = key.trim_end();
            // NetworkManager would take an invisible blank as a part of `manual` or of an address.
            let value = if is_free_text(key) {
                value.trim_start()
            } else {
                value.trim()
            };
            let entry = Entry {
                value: value.to_owned(),
                line: number,
            };
            let keys = groups.entry(group.to_owned()).or_default();
            keys.insert(key.to_owned(), entry);
        }
        let kind = groups.get("connection").and_then(|keys| keys.get("type"));
        let medium = kind.and_then(|kind| Medium::parse(&kind.value));
        let medium = medium.ok_or("[connection] needs type=wifi or type=ethernet")?;
        Ok(Self { medium, groups })
    }

    /// # Errors
    /// The text is no keyfile, or a board without a login could not use it.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > BYTES_MAX {
            return Err(format!("it has more than {BYTES_MAX} bytes"));
        }
        let keyfile = Self::read(text)?;
        keyfile.check_connection()?;
        keyfile.check_addresses()?;
        if keyfile.medium == Medium::Wifi {
            keyfile.check_wifi()?;
        }
        Ok(keyfile)
    }

    /// Like [`Self::parse`], for a file that an owner has written.
    ///
    /// # Errors
    /// Also if NetworkManager would read something else than the owner means. A spare would show
    /// that only once the board depends on it.
    pub fn parse_written(text: &str) -> Result<Self, String> {
        typed::check_lines(text)?;
        let keyfile = Self::parse(text)?;
        typed::check_subnet(&keyfile, text)?;
        Ok(keyfile)
    }

    pub fn settings(&self) -> impl Iterator<Item = Setting<'_>> {
        self.groups.iter().flat_map(|(group, keys)| {
            keys.iter().map(move |(key, entry)| Setting {
                group,
                key,
                value: &entry.value,
            })
        })
    }

    fn entry(&self, group: &str, key: &str) -> Option<&Entry> {
        self.groups.get(group)?.get(key)
    }

    /// Returns the empty string for a key that the profile lacks.
    pub fn value(&self, group: &str, key: &str) -> &str {
        self.entry(group, key).map_or("", |entry| &entry.value)
    }

    /// Returns the number of a setting's line.
    pub fn line_of(&self, group: &str, key: &str) -> usize {
        self.entry(group, key).map_or(0, |entry| entry.line)
    }

    fn refuse(&self, group: &str, key: &str, reason: &str) -> Result<(), String> {
        Err(match self.line_of(group, key) {
            0 => reason.to_owned(),
            line => format!("line {line}: {reason}"),
        })
    }

    fn check_connection(&self) -> Result<(), String> {
        if !["", "true", "1"].contains(&self.value("connection", "autoconnect")) {
            let reason = "a board would not use it after a reboot: remove autoconnect";
            return self.refuse("connection", "autoconnect", reason);
        }
        if !self.value("connection", "permissions").is_empty() {
            let reason = "it works only while a user is logged in: remove permissions";
            return self.refuse("connection", "permissions", reason);
        }
        Ok(())
    }

    fn check_wifi(&self) -> Result<(), String> {
        if self.value("wifi", "ssid").is_empty() {
            return self.refuse("wifi", "ssid", "[wifi] needs the network's name as ssid");
        }
        let password = self.value("wifi-security", "psk");
        let is_stored = ["", "0"].contains(&self.value("wifi-security", "psk-flags"));
        let is_hex = password.len() == 64 && password.bytes().all(|byte| byte.is_ascii_hexdigit());
        // The keyfile format writes a backslash, and some white space, as two characters.
        let length = password.len() - password.replace("\\\\", "\\_").matches('\\').count();
        let reason = match self.value("wifi-security", "key-mgmt") {
            "" if !password.is_empty() => "[wifi-security] needs key-mgmt=wpa-psk",
            "wpa-psk" | "sae" if password.is_empty() || !is_stored => {
                "[wifi-security] needs the password as psk, and no psk-flags"
            }
            "wpa-psk" if !is_hex && !(8..=63).contains(&length) => {
                "the psk of WPA2 has 8 to 63 characters"
            }
            _ => return Ok(()),
        };
        self.refuse("wifi-security", "psk", reason)
    }

    /// Returns `address1` and its like.
    fn addresses(&self) -> impl Iterator<Item = Setting<'_>> {
        self.settings()
            .filter(|setting| setting.group == "ipv4" && setting.key.starts_with("address"))
    }

    /// NetworkManager only logs an invalid address, and goes on without it.
    fn check_addresses(&self) -> Result<(), String> {
        let is_address = |text: &str| text.trim().parse::<Ipv4Addr>().is_ok();
        for Setting { group, key, value } in self.addresses() {
            let mut parts = value
                .split([',', ';'])
                .filter(|part| !part.trim().is_empty());
            let network = parts.next().and_then(|first| first.trim().split_once('/'));
            let is_valid = network.is_some_and(|(address, prefix)| {
                is_address(address) && prefix.parse().is_ok_and(|bits: u8| bits <= 32)
            });
            if !is_valid || !parts.all(is_address) {
                let reason = "write an address of [ipv4] as address1=192.168.1.21/24";
                return self.refuse(group, key, reason);
            }
        }
        for key in ["gateway", "dns"] {
            let mut parts = self.value("ipv4", key).split([';', ',']);
            let is_server = |part: &str| is_address(part.split('#').next().unwrap_or(part));
            if !parts.all(|part| part.trim().is_empty() || is_server(part)) {
                let reason = format!("{key} of [ipv4] is not an IPv4 address, as 192.168.1.1");
                return self.refuse("ipv4", key, &reason);
            }
        }
        if self.value("ipv4", "method") == "manual" && !self.has_static_address() {
            let reason = "method=manual needs an address, as address1=192.168.1.21/24";
            return self.refuse("ipv4", "method", reason);
        }
        Ok(())
    }

    pub fn has_static_address(&self) -> bool {
        self.addresses().next().is_some()
    }

    /// Returns the addresses that two boards of one LAN must not share.
    pub fn static_addresses(&self) -> Vec<String> {
        let address = |value: &str| value.split('/').next().unwrap_or("").trim().to_owned();
        let settings = self.addresses();
        settings.map(|setting| address(setting.value)).collect()
    }

    /// Returns the static addresses with their prefixes.
    fn subnets(&self) -> impl Iterator<Item = Ipv4Net> {
        self.addresses()
            .filter_map(|setting| setting.value.split([',', ';']).next()?.trim().parse().ok())
    }

    /// Returns the gateway with its key. NetworkManager itself writes it after an address.
    fn gateway(&self) -> Option<(Ipv4Addr, &str)> {
        let own = self.value("ipv4", "gateway").parse().ok();
        own.map(|gateway| (gateway, "gateway")).or_else(|| {
            self.addresses().find_map(|setting| {
                let gateway = setting.value.split([',', ';']).nth(1)?;
                Some((gateway.trim().parse().ok()?, setting.key))
            })
        })
    }

    /// Returns whether its owner has said that it is no way out of the LAN.
    pub fn is_never_default(&self) -> bool {
        self.value("ipv4", "never-default") == "true"
    }

    pub fn addressing(&self) -> Addressing {
        let has = |key| !self.value("connection", key).is_empty();
        let gateway = self.gateway().map(|(gateway, _)| gateway);
        let gateway =
            gateway.filter(|address| !address.is_unspecified() && !self.is_never_default());
        match (self.value("ipv4", "method"), self.subnets().next()) {
            _ if has("master") || has("controller") || self.value("wifi", "mode") == "ap" => {
                Addressing::Other
            }
            ("" | "auto", _) => Addressing::Dhcp,
            ("manual", Some(address)) => Addressing::Static { address, gateway },
            ("disabled", _) if !["disabled", "ignore"].contains(&self.value("ipv6", "method")) => {
                Addressing::Ipv6Only
            }
            _ => Addressing::Other,
        }
    }

    pub fn priority(&self) -> i32 {
        let priority = self.value("connection", "autoconnect-priority");
        priority.parse().unwrap_or(0)
    }

    fn set_in_connection(&mut self, key: &str, value: String) {
        let connection = self.groups.entry("connection".to_owned()).or_default();
        connection.insert(key.to_owned(), Entry { value, line: 0 });
    }

    fn text(&self) -> String {
        let mut text = String::new();
        for (group, keys) in &self.groups {
            let _ = writeln!(text, "[{group}]");
            for (key, entry) in keys {
                let _ = writeln!(text, "{key}={}", entry.value);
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
        [wifi]\r\nssid=Home\r\n[wifi-security]\r\nkey-mgmt=wpa-psk\r\npsk=hunter2#=[x]\r\n";

    #[test]
    fn a_changed_password_is_another_connection() {
        let stored = |text: &str| Keyfile::parse(text).unwrap().stored("home", 50);
        let first = stored(WIFI);
        assert!(first.text.contains("\npsk=hunter2#=[x]\n"));
        assert!(first.text.contains("\nid=skep-home\n"));
        assert!(first == stored(&WIFI.replace("uuid=1", "uuid=2")));
        let second = stored(&WIFI.replace("hunter2", "hunter3"));
        assert!(first.uuid != second.uuid && first.file_name != second.file_name);
    }

    /// Otherwise the first release after an upgrade would take each stored profile for a new one.
    #[test]
    fn a_profile_keeps_the_text_that_released_versions_have_stored() {
        let stored = Keyfile::parse("[connection]\ntype=ethernet\n")
            .unwrap()
            .stored("a", 50);
        let uuid = &stored.uuid;
        let text = format!(
            "[connection]\nautoconnect-priority=50\nid=skep-a\ntype=ethernet\nuuid={uuid}\n\n"
        );
        assert_eq!(stored.file_text(), text);
    }

    #[test]
    fn a_password_may_have_backslashes_and_outer_spaces_if_they_are_escaped() {
        let text = WIFI.replace("hunter2#=[x]", r"\shunter\\secret\s");
        assert_eq!(Keyfile::parse_written(&text).err(), None);
    }

    #[test]
    fn what_would_strand_a_board_is_refused_without_the_password() {
        for (old, new, reason) in [
            ("type=wifi", "type=vpn", "type=wifi"),
            ("psk=hunter2#=[x]", "psk hunter2", "line 11"),
            ("ssid=Home", "", "ssid"),
            (
                "hunter2#=[x]",
                "hunter2",
                "line 11: the psk of WPA2 has 8 to 63",
            ),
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
