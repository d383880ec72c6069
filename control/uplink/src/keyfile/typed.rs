//! Finds the lines that mean one thing to the person who has typed them, and another to
//! NetworkManager. Each refusal has the line's number and the right form.
//!
//! Invariant: no error has a word of the file but a known key, because any line may be a password.

use super::{Keyfile, PRIORITY_MAX, header, is_free_text, numbered_lines};
use std::collections::BTreeMap;

/// This comment says that the next line is meant as it stands.
const EXACT: &str = "# exact";
const OR_EXACT: &str = "If that is meant, put the line \"# exact\" above it";
const QUOTES: &str = "\"'`“”„‟‘’‚‛«»‹›「」";
/// A word processor or a web page leaves these in a text.
const INVISIBLE: &str = "\u{a0}\u{ad}\u{200b}\u{200e}\u{200f}\u{202a}\u{202c}\u{2060}\u{feff}";
const SSID_BYTES_MAX: usize = 32;

/// How the lines of another program's file begin, and what to write in their place.
const OTHER_FORMATS: [(&[&str], &str); 4] = [
    (
        &[
            "network={",
            "network = {",
            "ctrl_interface",
            "update_config",
            "country=",
            "key_mgmt",
            "scan_ssid",
        ],
        "that is a line of wpa_supplicant.conf: write ssid=NAME in [wifi], and key-mgmt=wpa-psk and psk=PASSWORD in [wifi-security]",
    ),
    (
        &["interface ", "static ", "iface ", "auto ", "netmask"],
        "that is a line of dhcpcd.conf or of /etc/network/interfaces: write method=manual, address1=192.168.1.21/24, gateway=192.168.1.1 and dns=192.168.1.1; in [ipv4]",
    ),
    (
        &["network:"],
        "that is a line of netplan: write a keyfile of NetworkManager, which begins with [connection]",
    ),
    (
        &["{\\rtf"],
        "that is rich text: save the file as plain text",
    ),
];

/// The keys that people type most, and the groups that have them.
const KEYS: [(&str, &[&str]); 11] = [
    ("type", &["connection"]),
    ("interface-name", &["connection", "match"]),
    ("autoconnect-priority", &["connection"]),
    ("ssid", &["wifi"]),
    ("key-mgmt", &["wifi-security"]),
    ("psk", &["wifi-security"]),
    ("password", &["802-1x", "pppoe"]),
    ("method", &["ipv4", "ipv6", "proxy"]),
    ("address1", &["ipv4", "ipv6"]),
    ("gateway", &["ipv4", "ipv6"]),
    ("dns", &["ipv4", "ipv6"]),
];

pub(super) fn check_lines(text: &str) -> Result<(), String> {
    let mut group = "";
    let mut seen = BTreeMap::new();
    for (line, number) in numbered_lines(text).filter(|(line, _)| !line.starts_with('#')) {
        let refuse = |reason: &str| Err(format!("line {number}: {reason}"));
        if let Some(name) = header(line) {
            if name.contains(|letter: char| letter.is_uppercase() || letter.is_whitespace()) {
                return refuse("write a group in lower case and without blanks, as [connection]");
            }
            group = name;
            continue;
        }
        if let Some(reason) = foreign_form(line) {
            return refuse(reason);
        }
        let Some((key, value)) = line.split_once('=').filter(|_| !group.is_empty()) else {
            continue;
        };
        let key = key.trim_end();
        if let Some(earlier) = seen.insert((group, key), number) {
            return refuse(&format!(
                "line {earlier} has the same key: keep one of them, and write a list with semicolons"
            ));
        }
        let value = value.trim_start();
        let mistake = misplaced_key(group, key)
            .or_else(|| decoration(value).filter(|_| !is_exact(text, number)))
            .or_else(|| malformed_value(group, key, value));
        if let Some(reason) = mistake {
            return refuse(&reason);
        }
    }
    Ok(())
}

fn is_exact(text: &str, number: usize) -> bool {
    numbered_lines(text).any(|(line, own)| own + 1 == number && line.trim_end() == EXACT)
}

fn foreign_form(line: &str) -> Option<&'static str> {
    if line.starts_with(';')
        || line.starts_with("//")
        || line.starts_with('[') && line.contains('#')
    {
        return Some("a comment needs a line of its own, which begins with #");
    }
    let mut formats = OTHER_FORMATS.iter();
    let found = formats.find(|(starts, _)| starts.iter().any(|start| line.starts_with(start)));
    found.map(|(_, reason)| *reason)
}

fn misplaced_key(group: &str, key: &str) -> Option<String> {
    let (known, groups) = KEYS
        .iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(key))?;
    if *known == "password" && group.starts_with("wifi") {
        return Some("write the password as psk=PASSWORD in [wifi-security]".to_owned());
    }
    (key != *known || !groups.contains(&group))
        .then(|| format!("write {known} in lower case, and below [{}]", groups[0]))
}

/// Finds what a person takes for no part of a value, although a password may have it.
fn decoration(value: &str) -> Option<String> {
    let is_quote = |letter| QUOTES.contains(letter);
    let has_comment = [" #", "\t#", " ; ", " // "]
        .iter()
        .any(|start| value.contains(start));
    let bare = value.trim_end().trim_end_matches([';', ',']);
    let reason = if has_comment {
        "the comment would be a part of the value: give it a line of its own"
    } else if bare.starts_with(is_quote) && bare.ends_with(is_quote) {
        "the quotes would be a part of the value: write it without them"
    } else if value.contains(|letter| INVISIBLE.contains(letter)) {
        "the value has an invisible character: type it again"
    } else {
        return None;
    };
    Some(format!("{reason}. {OR_EXACT}"))
}

fn malformed_value(group: &str, key: &str, value: &str) -> Option<String> {
    let bare = value.trim_end();
    let reason = match key {
        _ if is_free_text(key) => return malformed_text(key, value),
        "dns" if bare.contains([',', ' ']) => {
            "write a list with semicolons and without blanks, as dns=192.168.1.1;9.9.9.9;"
        }
        "dns-search" if bare.contains([',', ' ']) => {
            "write a list with semicolons and without blanks, as dns-search=lan;example.org;"
        }
        "method"
            if group == "ipv4"
                && !["auto", "manual", "disabled", "link-local", "shared"].contains(&bare) =>
        {
            "write method=auto for DHCP, or method=manual for a static address"
        }
        "key-mgmt"
            if !["none", "ieee8021x", "owe", "sae"].contains(&bare)
                && !["wpa-psk", "wpa-eap"]
                    .iter()
                    .any(|kind| bare.starts_with(kind)) =>
        {
            "write key-mgmt=wpa-psk for WPA2, or key-mgmt=sae for WPA3"
        }
        "autoconnect-priority"
            if !bare
                .parse()
                .is_ok_and(|priority: i32| (-PRIORITY_MAX..=PRIORITY_MAX).contains(&priority)) =>
        {
            "autoconnect-priority is a number from -999 to 999"
        }
        _ => return None,
    };
    Some(reason.to_owned())
}

fn malformed_text(key: &str, value: &str) -> Option<String> {
    let unescaped = value.replace(r"\\", "_");
    let inner = unescaped.trim_start_matches(r"\s").trim_end_matches(r"\s");
    // NetworkManager writes a name that is no text as a list of its bytes.
    let is_too_long = key == "ssid" && inner.len() > SSID_BYTES_MAX && !inner.contains(';');
    let reason = if inner.contains('\\') {
        r"the value has a single backslash: write each as \\"
    } else if value.ends_with(char::is_whitespace) {
        r"the value ends with a space: remove it, or write it as \s"
    } else if is_too_long {
        "the name of a network has at most 32 bytes"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

/// Refuses an address and a gateway that do not fit together.
pub(super) fn check_subnet(keyfile: &Keyfile, text: &str) -> Result<(), String> {
    let refuse = |key: &str, reason: &str| {
        if is_exact(text, keyfile.line_of("ipv4", key)) {
            return Ok(());
        }
        keyfile.refuse("ipv4", key, &format!("{reason}. {OR_EXACT}"))
    };
    for (setting, subnet) in keyfile.addresses().zip(keyfile.subnets()) {
        if subnet.prefix_len() < 31
            && [subnet.network(), subnet.broadcast()].contains(&subnet.addr())
        {
            refuse(
                setting.key,
                "that is the first or the last address of its subnet: write the board's own, as 192.168.1.21/24",
            )?;
        }
    }
    let Some((gateway, key)) = keyfile
        .gateway()
        .filter(|(gateway, _)| !gateway.is_unspecified())
    else {
        return Ok(());
    };
    if keyfile.subnets().any(|subnet| subnet.addr() == gateway) {
        return refuse(
            key,
            "the gateway is the board's own address: write the router's",
        );
    }
    if keyfile.has_static_address() && !keyfile.subnets().any(|subnet| subnet.contains(&gateway)) {
        return refuse(
            key,
            "the gateway is outside the address's subnet: correct one of them, or the prefix, which is /24 on most LANs",
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: [&str; 12] = [
        "[connection]",
        "type=wifi",
        "[wifi]",
        "ssid=Home",
        "[wifi-security]",
        "key-mgmt=wpa-psk",
        "psk=hunter22",
        "[ipv4]",
        "method=manual",
        "address1=192.168.1.21/24",
        "gateway=192.168.1.1",
        "dns=192.168.1.1;",
    ];

    fn with_line(number: usize, line: &str) -> String {
        let mut lines = LINES;
        lines[number - 1] = line;
        lines.join("\n")
    }

    #[test]
    fn a_mistake_is_refused_with_its_line_and_without_the_password() {
        for (number, line, reason) in [
            (7, "psk=\"hunter22\"", "quotes"),
            (7, "psk = 'hunter22' ", "quotes"),
            (7, "psk=“hunter22”", "quotes"),
            (7, "psk=„hunter22“", "quotes"),
            (4, "ssid=\"Home\"", "quotes"),
            (2, "type=\"wifi\"", "quotes"),
            (12, "dns=\"192.168.1.1\";", "quotes"),
            (7, "psk=hunter22  # from March", "comment"),
            (7, "psk=hunter22\t#March", "comment"),
            (7, "psk=\"hunter22\" ; from March", "comment"),
            (11, "gateway=192.168.1.1 # router", "comment"),
            (3, "[wifi] # at home", "comment"),
            (12, "; hunter22", "comment"),
            (7, "psk=hunter22 ", "ends with a space"),
            (7, "psk=hunter\u{200b}22", "invisible"),
            (7, "psk=hunter", "8 to 63"),
            (7, &format!("psk={}", "hunter22".repeat(8)), "8 to 63"),
            (7, "PSK=hunter22", "lower case"),
            (7, "password=hunter22", "psk=PASSWORD"),
            (7, "psk: hunter22", "key=value"),
            (4, "psk=hunter22", "below [wifi-security]"),
            (4, "method=auto", "below [ipv4]"),
            (4, &format!("ssid={}", "a".repeat(33)), "32 bytes"),
            (3, "[WiFi]", "lower case"),
            (6, "key-mgmt=WPA2", "wpa-psk"),
            (6, "key_mgmt=WPA-PSK", "wpa_supplicant.conf"),
            (1, "network={", "wpa_supplicant.conf"),
            (1, "interface eth0", "dhcpcd.conf"),
            (10, "static ip_address=192.168.1.21/24", "address1="),
            (12, "netmask=255.255.255.0", "/24"),
            (1, "network:", "netplan"),
            (1, r"{\rtf1\ansi", "plain text"),
            (9, "method=static", "method=manual"),
            (10, "address1=192.168.1.21", "/24"),
            (10, "address1=192.168.1.21/255.255.255.0", "/24"),
            (10, "address1=192.168.1.0/24", "first or the last"),
            (11, "gateway=192.168.2.1", "outside"),
            (11, "gateway=192.168.1.21", "own address"),
            (11, "gateway=192.168.1.1/24", "not an IPv4 address"),
            (12, "dns=192.168.1.1,9.9.9.9", "semicolons"),
            (12, "dns=192.168.1.1 9.9.9.9", "semicolons"),
            (12, "gateway=192.168.1.2", "line 11 has the same key"),
        ] {
            let error = Keyfile::parse_written(&with_line(number, line)).err();
            let error = error.expect(line);
            assert!(
                error.starts_with(&format!("line {number}")),
                "{line}: {error}"
            );
            assert!(
                error.contains(reason) && !error.contains("hunter"),
                "{line}: {error}"
            );
        }
    }

    #[test]
    fn what_is_meant_reaches_the_board() {
        for (number, line, stored) in [
            (7, "# exact\npsk=\"hunter22\"", "psk=\"hunter22\""),
            (7, "# exact\npsk=hunter #22", "psk=hunter #22"),
            (7, "psk=#hunter#22", "psk=#hunter#22"),
            (7, "psk=\"hunter's;22", "psk=\"hunter's;22"),
            (7, "  psk = hunter 22", "psk=hunter 22"),
            (1, "\u{feff}[connection]\r", "[connection]"),
            (9, "method=manual \t", "method=manual"),
            (11, "# exact\ngateway=10.0.0.1", "gateway=10.0.0.1"),
        ] {
            let keyfile = Keyfile::parse_written(&with_line(number, line));
            let text = keyfile.expect(line).stored("home", 50).text;
            assert!(text.lines().any(|own| own == stored), "{line}");
        }
    }
}
