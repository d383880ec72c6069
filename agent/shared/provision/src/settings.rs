//! Parses `skep.toml`. Collects all mistakes with their lines, because each correction costs the
//! user a trip with the card.

use super::hostname::Pattern;
use skep_base::provision::{MANAGERS, MANAGERS_DEFAULT, check_token_lifetime};
use skep_images::bundle::PublicKey;
use skep_model::Labels;

use skep_model::access_key::AccessKey;
use skep_model::labels::{AUTOPILOT_LABEL, BUNDLE_KEYS_LABEL, REBALANCE_LABEL};
use std::net::{IpAddr, SocketAddr};
use toml_span::Value;
use toml_span::value::ValueInner;

/// Maximum number of mistakes that are reported.
pub(crate) const MISTAKES_MAX: usize = 20;
/// Maximum number of manager addresses. Each costs a lookup and a handshake in every round.
const ADDRESSES_MAX: usize = 16;
/// Maximum number of labels and agent flags. The command line is parsed again for each.
const FLAGS_MAX: usize = 256;

const TOKEN_EXPIRES_LABEL: &str = "skep.join.worker.expires-after";
const TOKEN_USES_LABEL: &str = "skep.join.worker.uses";

#[derive(Debug, Default)]
pub struct Settings {
    pub hostname: Option<Pattern>,
    pub manager_addresses: Vec<String>,
    /// The labels and the agent's flags. `agent_flags` checks them.
    pub flags: Vec<FlagSetting>,
    /// The labels that the founder gives to the swarm.
    pub swarm_labels: Labels,
    /// The ID of the access key that the founder registers.
    pub admin_key: Option<String>,
}

/// One use of a flag of the agent.
#[derive(Debug)]
pub struct FlagSetting {
    pub line: usize,
    pub name: String,
    /// `true` and `false` stand for a switch that is on or off.
    pub value: String,
}

#[derive(Debug)]
pub struct Mistake {
    pub line: usize,
    pub message: String,
}

/// Returns the settings that are correct, and the mistakes.
pub fn parse(text: &str) -> (Settings, Vec<Mistake>) {
    let mut parser = Parser {
        text,
        settings: Settings::default(),
        mistakes: Vec::new(),
    };
    parser.set_swarm_label(AUTOPILOT_LABEL, MANAGERS_DEFAULT.to_string());
    // Boards boot in any order, and the first would keep all tasks.
    parser.set_swarm_label(REBALANCE_LABEL, true.to_string());
    match toml_span::parse(text) {
        Ok(root) => drop(parser.table(&root, Parser::top_entry)),
        Err(error) => {
            let line = parser.line_at(error.span.start);
            let source = text.lines().nth(line - 1).unwrap_or_default();
            let message = if source.contains(['\u{201c}', '\u{201d}']) {
                format!("{error}: use straight quotes (\"), not typographic ones")
            } else {
                error.to_string()
            };
            parser.mistakes.push(Mistake { line, message });
        }
    }
    (parser.settings, parser.mistakes)
}

/// The outcome for one key. The error says what is wrong with it.
type Checked<T = ()> = Result<T, String>;

struct Parser<'a> {
    text: &'a str,
    settings: Settings,
    mistakes: Vec<Mistake>,
}

impl Parser<'_> {
    fn line_at(&self, offset: usize) -> usize {
        let before = self.text.bytes().take(offset);
        1 + before.filter(|byte| *byte == b'\n').count()
    }

    /// Passes each entry of a table to `entry`, and notes its mistake.
    fn table(
        &mut self,
        table: &Value<'_>,
        entry: fn(&mut Self, &str, &Value<'_>) -> Checked,
    ) -> Checked {
        for (key, value) in table.as_table().ok_or("expected a [table]")? {
            let checked = decoded(&key.name).and_then(|name| entry(self, name, value));
            if let Err(reason) = checked {
                self.mistakes.push(Mistake {
                    line: self.line_at(key.span.start),
                    message: format!("{}: {reason}", key.name.escape_debug()),
                });
            }
        }
        Ok(())
    }

    fn top_entry(&mut self, key: &str, value: &Value<'_>) -> Checked {
        match key {
            "hostname" => self.settings.hostname = Some(Pattern::parse(string(value)?)?),
            "manager-addresses" => self.settings.manager_addresses = addresses(value)?,
            "labels" => self.table(value, Self::label)?,
            "agent" => self.table(value, Self::agent_flag)?,
            "swarm" => self.table(value, Self::swarm_entry)?,
            _ => {
                let known = "hostname, manager-addresses, [labels], [agent] or [swarm]";
                return Err(format!("unknown key: expected {known}"));
            }
        }
        Ok(())
    }

    fn label(&mut self, key: &str, value: &Value<'_>) -> Checked {
        if key.is_empty() || key.contains('=') {
            return Err("a label's name must not be empty or contain =".into());
        }
        if value.as_table().is_some() {
            return Err("put a name with dots in quotes, as in \"a.b\" = \"c\"".into());
        }
        self.add_flag("label", format!("{key}={}", scalar(value)?), value)
    }

    fn agent_flag(&mut self, key: &str, value: &Value<'_>) -> Checked {
        let mut items = list(value).iter();
        items.try_for_each(|item| self.add_flag(key, scalar(item)?, item))
    }

    fn add_flag(&mut self, name: &str, value: String, source: &Value<'_>) -> Checked {
        if self.settings.flags.len() == FLAGS_MAX {
            return Err(format!("more than {FLAGS_MAX} labels and flags"));
        }
        self.settings.flags.push(FlagSetting {
            line: self.line_at(source.span.start),
            name: name.to_owned(),
            value,
        });
        Ok(())
    }

    fn swarm_entry(&mut self, key: &str, value: &Value<'_>) -> Checked {
        let (label, text) = match key {
            "managers" => {
                let (min, max) = MANAGERS.into_inner();
                let count = value.as_integer().filter(|it| MANAGERS.contains(it));
                let count = count.ok_or(format!("expected a number from {min} to {max}"))?;
                (AUTOPILOT_LABEL, count.to_string())
            }
            "bundle-keys" => {
                let parse = |item| match string(item)?.parse::<PublicKey>() {
                    Ok(key) => Ok(key.to_string()),
                    Err(error) => Err(error.message),
                };
                let keys: Checked<Vec<String>> = list(value).iter().map(parse).collect();
                (BUNDLE_KEYS_LABEL, keys?.join(" "))
            }
            "admin-key" if AccessKey::is_valid_id(string(value)?) => {
                self.settings.admin_key = Some(string(value)?.to_owned());
                return Ok(());
            }
            "admin-key" => return Err("expected the 25 characters that fleet init wrote".into()),
            "token-expires" => {
                check_token_lifetime(string(value)?)?;
                (TOKEN_EXPIRES_LABEL, string(value)?.to_owned())
            }
            "token-uses" => {
                let uses = value.as_integer().and_then(|it| u32::try_from(it).ok());
                let uses = uses.filter(|it| *it > 0);
                let uses = uses.ok_or("expected a positive number")?;
                (TOKEN_USES_LABEL, uses.to_string())
            }
            _ => {
                let known = "managers, admin-key, bundle-keys, token-expires or token-uses";
                return Err(format!("unknown key in [swarm]: expected {known}"));
            }
        };
        self.set_swarm_label(label, text);
        Ok(())
    }

    fn set_swarm_label(&mut self, label: &str, text: String) {
        if !text.is_empty() {
            self.settings.swarm_labels.insert(label.to_owned(), text);
        }
    }
}

/// Returns the items of an array. Any other value is a list of one.
fn list<'a, 'de>(value: &'a Value<'de>) -> &'a [Value<'de>] {
    (value.as_array()).map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn string<'a>(value: &'a Value<'_>) -> Checked<&'a str> {
    decoded(value.as_str().ok_or("expected text in quotes")?)
}

/// Refuses the mark of undecodable bytes, which only a comment may have.
fn decoded(text: &str) -> Checked<&str> {
    if text.contains(char::REPLACEMENT_CHARACTER) {
        return Err("the text is not UTF-8: save the file with that encoding".into());
    }
    Ok(text)
}

fn scalar(value: &Value<'_>) -> Checked<String> {
    match value.as_ref() {
        ValueInner::Integer(number) => Ok(number.to_string()),
        ValueInner::Boolean(is_on) => Ok(is_on.to_string()),
        _ => string(value).map(str::to_owned),
    }
}

fn addresses(value: &Value<'_>) -> Checked<Vec<String>> {
    if list(value).len() > ADDRESSES_MAX {
        return Err(format!("more than {ADDRESSES_MAX} addresses"));
    }
    let check = |item| {
        let text = string(item)?;
        let (host, port) = text.split_once(':').unwrap_or((text, "1"));
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        // Digits and dots alone are a mistyped address.
        let is_name = host.chars().all(is_name_char)
            && host.contains(|c: char| c.is_ascii_alphabetic())
            && port.parse::<u16>().is_ok();
        if is_name || text.parse::<IpAddr>().is_ok() || text.parse::<SocketAddr>().is_ok() {
            Ok(text.to_owned())
        } else {
            Err(format!("{text:?} is not HOST or HOST:PORT"))
        }
    };
    list(value).iter().map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_units::text::decode_marking as decode;

    const GOOD: &str = "# caf\u{e9}\nhostname = \"pi-{mac}\"\n\
        manager-addresses = [\"10.0.0.1\", \"[fd00::1]:99\", \"a.local:2377\"]\n\
        [labels]\nrack = 3\n\"a.b\" = \"c\"\n[agent]\njson-logs = true\n\
        [swarm]\nmanagers = 5\nbundle-keys = []\ntoken-expires = \"90m\"\ntoken-uses = 9\n";

    fn mistakes(text: &str) -> Vec<String> {
        let mut all = parse(text).1;
        all.sort_by_key(|it| it.line);
        let all = all.iter().map(|it| format!("{} {}", it.line, it.message));
        all.collect()
    }

    #[test]
    fn reads_every_setting() {
        let (settings, mistakes) = parse(GOOD);
        assert!(mistakes.is_empty(), "{mistakes:?}");
        assert_eq!(settings.manager_addresses.len(), 3);
        let flags = settings.flags.iter();
        let flags: Vec<_> = flags.map(|it| (it.line, &*it.name, &*it.value)).collect();
        let expected = [
            (8, "json-logs", "true"),
            (6, "label", "a.b=c"),
            (5, "label", "rack=3"),
        ];
        assert_eq!(flags, expected);
        let labels = [
            (AUTOPILOT_LABEL, "5"),
            (REBALANCE_LABEL, "true"),
            (TOKEN_EXPIRES_LABEL, "90m"),
            (TOKEN_USES_LABEL, "9"),
        ];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(settings.swarm_labels, Labels::from(labels));
    }

    #[test]
    fn reads_what_windows_editors_save() {
        let windows = format!("\u{feff}{}", GOOD.replace('\n', "\r\n"));
        assert_eq!(decode(windows.as_bytes()), GOOD);
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes: Vec<u8> = windows.encode_utf16().flat_map(unit).collect();
            assert_eq!(decode(&bytes), GOOD);
        }
        let latin1 = mistakes(&decode(b"# caf\xe9\n[labels]\nroom = \"caf\xe9\""));
        assert!(matches!(&latin1[..], [one] if one.starts_with("3 room: the text is not UTF-8")));
        let latin1 = mistakes(&decode(b"[labels]\n\"caf\xe9\" = 1"));
        assert!(matches!(&latin1[..], [one] if one.contains("the text is not UTF-8")));
    }

    #[test]
    fn reports_each_mistake_with_its_line() {
        let text = "hostnam = \"a\"\nmanager-addresses = [\"10.0.0.300\"]\n\n[labels]\na.b = \"c\"\n\
            [swarm]\nmanagers = 0\nbundle-keys = [\"x\"]\ntoken-expires = \"3d\"\nuses = 1\n[agnet]\n";
        let expected = [
            "1 hostnam: unknown key",
            "2 manager-addresses: \"10.0.0.300\" is not HOST",
            "5 a: put a name with dots in quotes",
            "7 managers: expected a number from 1 to 7",
            "8 bundle-keys: not a minisign public key",
            "9 token-expires: \"3d\" is not a duration",
            "10 uses: unknown key in [swarm]",
            "11 agnet: unknown key",
        ];
        let found = mistakes(text);
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (found, expected) in found.iter().zip(expected) {
            assert!(found.starts_with(expected), "{found}");
        }
    }

    #[test]
    fn reports_the_line_of_a_syntax_error() {
        for (line, expected) in [
            ("hostname = pi", "quoted string"),
            ("hostname = \"pi", "string"),
            ("hostname = \u{201c}pi\u{201d}", "straight quotes"),
            ("a = 2", "duplicate key"),
        ] {
            let found = mistakes(&format!("a = 1\n{line}\n# end\n")).concat();
            assert!(
                found.starts_with("2 ") && found.contains(expected),
                "{found}"
            );
        }
    }

    #[test]
    fn damaged_files_cause_no_panic() {
        for at in 0..GOOD.len() {
            parse(&decode(&GOOD.as_bytes()[..at]));
            for byte in *b"\0\r\n\"'[]{}.=\\+-_#0e\xc3\xff" {
                let mut bytes = GOOD.as_bytes().to_vec();
                bytes[at] = byte;
                parse(&decode(&bytes));
            }
        }
        for nested in [
            format!("a = {}", "[".repeat(60_000)),
            "a.".repeat(30_000) + "a = 1",
        ] {
            assert!(!mistakes(&nested).is_empty());
        }
    }
}
