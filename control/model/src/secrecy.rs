//! The rule for what is secret in text that skep shows or sends unasked: lists, conditions, alerts,
//! errors, excerpts of logs, and the agent's own log.
//!
//! A value is secret as a whole if its name says so. In any other text, a part is secret if its
//! place says so, as the password of a URL, or if it begins as a well-known kind of token does.

use std::ops::Range;

/// Stands in place of a secret.
pub const HIDDEN: &str = "(hidden)";

/// A name with one of these in any place is that of a secret.
const NAME_PARTS: [&str; 8] = [
    "SECRET",
    "PASSW",
    "PASSPHRASE",
    "PASSCODE",
    "TOKEN",
    "CREDENTIAL",
    "WEBHOOK",
    "AUTHORIZATION",
];
/// The same for a word of the name that ends with one of these, as in `DB_PASS` and `PGPASS`.
const WORD_ENDS: [&str; 6] = ["KEY", "KEYS", "PASS", "PWD", "PW", "PSK"];
const ORDINARY_WORDS: [&str; 3] = ["BYPASS", "COMPASS", "HOTKEY"];
/// These count only at the end of a name: `SMTP_AUTH` is a secret, and `AUTH_URL` is none.
const LAST_WORDS: [&str; 7] = ["AUTH", "COOKIE", "CREDS", "JWT", "PAT", "PEPPER", "SALT"];
/// A name that ends with one of these says where a secret is.
const PLACE_WORDS: [&str; 4] = ["FILE", "PATH", "DIR", "STDIN"];
/// A shorter value of a name that ends with `PIN` is the number of a GPIO pin.
const PIN_BYTES_MIN: usize = 4;

/// The rest of a word is secret after each of these, if it is long enough for a token.
const TOKEN_STARTS: [&str; 16] = [
    "Bearer ",
    "Authorization: Basic ",
    "SWMTKN-1-",
    "SWMKEY-1-",
    "ghp_",
    "github_pat_",
    "glpat-",
    "sk_live_",
    "tskey-",
    "xoxb-",
    "eyJhbGci",
    "hooks.slack.com/services/",
    "/api/webhook/",
    "/api/webhooks/",
    "api.telegram.org/bot",
    "hc-ping.com/",
];
const TOKEN_BYTES_MIN: usize = 12;
/// The programs that take a password after a flag of one letter, by the starts of their names.
const SHORT_FLAGS: [(&str, &str); 8] = [
    ("curl", "-u"),
    ("login", "-p"),
    ("mariadb", "-p"),
    ("mongo", "-p"),
    ("mosquitto_", "-P"),
    ("mysql", "-p"),
    ("redis-cli", "-a"),
    ("sshpass", "-p"),
];
/// The credentials in skep's own advice.
const PLACEHOLDERS: [&str; 2] = ["USER:PASSWORD", "KEY:SECRET"];
/// A shorter secret occurs by chance in other words.
const KNOWN_BYTES_MIN: usize = 6;

/// Returns whether all of a variable, a label or an option is secret.
pub fn is_secret(name: &str, value: &str) -> bool {
    let words = words_of(name);
    let Some(last) = words.last().map(String::as_str) else {
        return false;
    };
    if PLACE_WORDS.contains(&last) {
        return false;
    }
    let is_public = words.iter().any(|word| word.starts_with("PUB"));
    let names_secret = |word: &String| {
        let is_ordinary =
            ORDINARY_WORDS.contains(&word.as_str()) || is_public && word.ends_with("KEY");
        !is_ordinary && WORD_ENDS.iter().any(|end| word.ends_with(end))
    };
    let upper = name.to_ascii_uppercase();
    NAME_PARTS.iter().any(|part| upper.contains(part))
        || words.iter().any(names_secret)
        || LAST_WORDS.contains(&last)
        || last == "PIN" && value.len() >= PIN_BYTES_MIN
}

/// Splits `DB_PASS2`, `db.pass` and `dbPass` alike, into words in upper case.
fn words_of(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    let mut previous = ' ';
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && previous.is_ascii_lowercase() {
            spaced.push(' ');
        }
        spaced.push(letter.to_ascii_uppercase());
        previous = letter;
    }
    spaced
        .split(|letter: char| !letter.is_ascii_alphabetic())
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Returns the secrets in the value of a variable, a label or an option.
pub fn secrets_of<'a>(name: &str, value: &'a str) -> Vec<&'a str> {
    let mut secrets = secrets_in(value);
    if is_secret(name, value) {
        secrets.push(value);
    }
    secrets
}

/// Returns the parts of a text that are secret.
pub fn secrets_in(text: &str) -> Vec<&str> {
    find_all(text).into_iter().map(|part| &text[part]).collect()
}

/// Returns a text without its secrets.
pub fn hide(text: &str) -> String {
    hide_known(text, &[])
}

/// Like [`hide`], and also for secrets that a program may print without any sign of what they are.
pub fn hide_known(text: &str, known: &[String]) -> String {
    let mut parts = find_all(text);
    // A log may quote one line of a file, and an excerpt may end within the file.
    let lines = known
        .iter()
        .flat_map(|secret| secret.lines())
        .map(str::trim);
    for line in lines.filter(|line| line.len() >= KNOWN_BYTES_MIN) {
        parts.extend(text.match_indices(line).map(|(at, _)| at..at + line.len()));
    }
    replace(text, parts)
}

/// Hides secrets in a sentence of skep's own. Its advice has examples such as `token=FILE`, so only
/// URLs and the words that the user has typed are searched.
pub fn hide_in_sentence(sentence: &str, typed: &[String]) -> String {
    let mut sentence = replace(sentence, url_passwords(sentence));
    for word in typed {
        let hidden = hide(word);
        if hidden != *word {
            sentence = sentence.replace(word, &hidden);
        }
    }
    sentence
}

fn find_all(text: &str) -> Vec<Range<usize>> {
    [
        url_passwords,
        logins,
        named_values,
        flag_values,
        tokens,
        private_keys,
    ]
    .iter()
    .flat_map(|find| find(text))
    .filter(|part| !part.is_empty())
    .collect()
}

fn replace(text: &str, mut parts: Vec<Range<usize>>) -> String {
    parts.sort_by_key(|part| part.start);
    let mut hidden = String::new();
    let mut copied = 0;
    for part in parts {
        if part.start > copied || hidden.is_empty() {
            hidden += &text[copied..part.start];
            hidden += HIDDEN;
        }
        copied = copied.max(part.end);
    }
    hidden + &text[copied..]
}

/// Returns where the word ends that has the byte `start`.
fn word_end(text: &str, start: usize) -> usize {
    let is_end = |letter: char| letter.is_whitespace() || letter == '"';
    text[start..]
        .find(is_end)
        .map_or(text.len(), |length| start + length)
}

/// Returns each word with the byte at which it begins.
fn words_at(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut next = 0;
    text.split_inclusive(char::is_whitespace)
        .map(move |word| {
            let start = next;
            next += word.len();
            (start, word.trim_end())
        })
        .filter(|(_, word)| !word.is_empty())
}

/// Finds `SCHEME://USER:PASSWORD@`, also with a password that should have been percent-encoded.
fn url_passwords(text: &str) -> Vec<Range<usize>> {
    let password_at = |start: usize| {
        let rest = &text[start..];
        let url = rest
            .split("://")
            .next()?
            .split(char::is_whitespace)
            .next()?;
        let (credentials, _) = url.rsplit_once('@')?;
        let end = start + credentials.len();
        let Some((user, password)) = credentials.split_once(':') else {
            // GitHub and Sentry take a token in place of the user.
            let is_token = credentials.len() >= 2 * TOKEN_BYTES_MIN && !credentials.contains('/');
            return is_token.then_some(start..end);
        };
        let has_port = password
            .split_once('/')
            .is_some_and(|(port, _)| port.parse::<u16>().is_ok());
        let is_path = user.contains(['/', '[', '"']) || has_port;
        (!is_path && !PLACEHOLDERS.contains(&credentials)).then(|| end - password.len()..end)
    };
    text.match_indices("://")
        .filter_map(|(at, mark)| password_at(at + mark.len()))
        .collect()
}

/// Finds `USER:PASSWORD@HOST` without a scheme, which proxies and Go's MySQL driver take.
fn logins(text: &str) -> Vec<Range<usize>> {
    let password_in = |(start, word): (usize, &str)| {
        let (credentials, host) = word.rsplit_once('@')?;
        let (user, password) = credentials.split_once(':')?;
        // An image's digest, a path and restic's `sftp:USER@HOST` have the same punctuation.
        let is_other = host.starts_with("sha256:")
            || word.contains("://")
            || password.starts_with('/')
            || user.ends_with("sftp")
            || user.ends_with("mailto");
        let end = start + credentials.len();
        (!is_other).then(|| end - password.len()..end)
    };
    words_at(text).filter_map(password_in).collect()
}

/// Finds `NAME=VALUE`, as in a query, a list of options or a shell, and JSON's `"NAME": "VALUE"`.
fn named_values(text: &str) -> Vec<Range<usize>> {
    let is_of_name = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
    let value_after = |(at, mark): (usize, &str)| {
        let before = text[..at].trim_end_matches(is_of_name);
        let name = &text[before.len()..at];
        let mut start = at + mark.len();
        if mark != "=" {
            start += usize::from(text[start..].starts_with(' '));
        }
        let rest = &text[start..];
        // The separator before a name also ends its value. Any other may be part of a password.
        let closing = match (rest.chars().next()?, before.chars().next_back()) {
            (quote @ ('"' | '\''), _) => {
                start += 1;
                Some(quote)
            }
            (_, Some('?')) => Some('&'),
            (_, Some(separator @ ('&' | ';' | ',' | '\''))) => Some(separator),
            _ => None,
        };
        let limit = if rest.starts_with(['"', '\'']) || before.ends_with('\'') {
            start + text[start..].lines().next().map_or(0, str::len)
        } else {
            word_end(text, start)
        };
        let length = closing.and_then(|closing| text[start..limit].find(closing));
        let end = length.map_or(limit, |length| start + length);
        let value = &text[start..end];
        // Docker's messages ask for a "key=value" pair.
        (is_secret(name, value) && !value.eq_ignore_ascii_case("value")).then_some(start..end)
    };
    text.match_indices('=')
        .chain(text.match_indices("\":"))
        .filter_map(value_after)
        .collect()
}

/// Finds `--NAME VALUE`, and the values of [`SHORT_FLAGS`].
fn flag_values(text: &str) -> Vec<Range<usize>> {
    let value_at = |start: usize, word: &str| {
        let quote = word.chars().next().filter(|first| "\"'".contains(*first));
        let quoted = quote.and_then(|quote| text[start + 1..].find(quote));
        start..start + quoted.map_or(word.len(), |length| length + 2)
    };
    let mut values = Vec::new();
    let mut short_flag = None;
    let mut previous = "";
    for (start, word) in words_at(text) {
        let is_long_flag = previous.starts_with("--") && !previous.contains('=');
        let is_value = is_long_flag && is_secret(previous, word) || short_flag == Some(previous);
        if is_value && !word.starts_with('-') {
            values.push(value_at(start, word));
        } else if let Some(attached) = short_flag.and_then(|flag| word.strip_prefix(flag)) {
            values.push(value_at(start + word.len() - attached.len(), attached));
        } else if let Some((_, flag)) = SHORT_FLAGS.iter().find(|(name, _)| word.starts_with(name))
        {
            short_flag = Some(*flag);
        }
        previous = word;
        // A command ends with its line.
        if text[start + word.len()..].starts_with(['\r', '\n']) {
            short_flag = None;
            previous = "";
        }
    }
    values
}

fn tokens(text: &str) -> Vec<Range<usize>> {
    TOKEN_STARTS
        .iter()
        .flat_map(|mark| text.match_indices(mark))
        .map(|(at, mark)| at + mark.len()..word_end(text, at + mark.len()))
        .filter(|token| token.len() >= TOKEN_BYTES_MIN)
        .collect()
}

/// Finds the content of a private key in PEM.
fn private_keys(text: &str) -> Vec<Range<usize>> {
    let content_after = |(at, mark): (usize, &str)| {
        let (_, label) = text[..at].rsplit_once("-----")?;
        let start = at + mark.len();
        let end = text[start..]
            .find("-----END")
            .map_or(text.len(), |length| start + length);
        label.starts_with("BEGIN").then_some(start..end)
    };
    text.match_indices("PRIVATE KEY-----")
        .filter_map(content_after)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_names_are_secret_and_their_neighbours_are_not() {
        let secret = "DB_PASSWORD DB_PASS DBPASS PGPASSWORD MYSQL_PWD API_KEY APIKEY apiKey \
            PASSPHRASE TS_AUTHKEY AWS_SECRET_ACCESS_KEY B2_ACCOUNT_KEY API_KEY_2 wifi.psk \
            ADMIN_PW SMTP_AUTH SIM_PIN SLACK_WEBHOOK_URL GITHUB_PAT PUBLIC_WIFI_PASSWORD \
            HTPASSWD --requirepass";
        for name in secret.split_whitespace() {
            assert!(is_secret(name, "1234"), "{name}");
        }
        let ordinary = "TILLS KEYBOARD KEYMAP PASSENGERS PROXY_BYPASS PUBLIC_KEY WG_PUBKEY \
            AUTH_URL AUTHOR DB_PASSWORD_FILE TLS_KEY_PATH PATH REPOSITORY ___";
        for name in ordinary.split_whitespace() {
            assert!(!is_secret(name, "1234"), "{name}");
        }
        assert!(!is_secret("RELAY_PIN", "17"));
    }

    /// Brackets mark the secrets.
    const TEXTS: [&str; 41] = [
        "rest:https://berlin:«hunter2»@host/berlin",
        "postgres://user:«PASSWORD»@host/db",
        "redis://:«hunter2»@cache:6379/0",
        "amqp://u:«p@ss/w#rd:x»@host",
        "rtsp://admin:«größe»@10.0.0.9:554/stream",
        "mongodb://a:«one»@h1,mongodb://b:«two»@h2",
        "https://«0123456789abcdef0123456789abcdef»@sentry.example/1",
        "root:«hunter2»@tcp(db:3306)/shop",
        "jdbc:mysql://db/shop?user=a&password=«hunter2»&ssl=true",
        "https://maps.example/?key=«abc»&zoom=2",
        "Server=db;Pwd=«a,b&c»;Timeout=3",
        "host=db password=«a;b» user=shop",
        "username=me,password=«hunter2»,vers=3.0",
        "run -e 'DB_PASS=«two words»' web",
        "env DB_PASS='«two words»' run",
        r#"{"user": "ann", "apiKey": "«a b»", "port": 1}"#,
        "redis-server --requirepass «hunter2» --port 1",
        "login --password «'two words'» host",
        "Authorization: Bearer «0123456789abcdef»",
        "https://hooks.slack.com/services/«T0/B0/0123456789»",
        "ghp_«0123456789abcdef» has expired",
        "-----BEGIN EC PRIVATE KEY-----«\nAAAA\n»-----END EC PRIVATE KEY-----\nnext",
        "https://USER:PASSWORD@HOST/PATH",
        "ssh://pi@board:2222",
        "https://host:8443/users/ann@example.org",
        "https://host/a:b@c",
        "http://[fd00::1]:80/@ann",
        "docker://registry.lan:5000/web@sha256:0123",
        "web:1.2@sha256:0123",
        "sftp:berlin@nas:/backups",
        "invalid field 'a' must be a key=value pair",
        "invalid token: expired",
        "--passphrase-file passphrase",
        "use --password-stdin now",
        "login -u ann -p «hunter2» host",
        "exec db mysqldump -uroot -p«hunter2» shop",
        "run -p 80:80 mysql",
        "mysql --token\nrun -p 80:80 web",
        "DB_PASS= is empty",
        "a trailing = ",
        "TOKEN=",
    ];

    #[test]
    fn a_secret_is_found_by_its_place() {
        for marked in TEXTS {
            let text = marked.replace(['«', '»'], "");
            let pieces: Vec<_> = marked.split(['«', '»']).collect();
            let secrets = pieces.iter().skip(1).step_by(2);
            let expected = secrets.fold(marked.to_owned(), |text, secret| {
                text.replace(&format!("«{secret}»"), HIDDEN)
            });
            assert_eq!(hide(&text), expected);
            assert_eq!(hide(&expected), expected, "a second time");
        }
    }

    #[test]
    fn a_text_may_be_cut_anywhere() {
        for text in TEXTS {
            for (at, _) in text.char_indices() {
                let (start, end) = text.split_at(at);
                assert!(secrets_in(start).iter().all(|part| start.contains(part)));
                assert!(secrets_in(end).iter().all(|part| end.contains(part)));
            }
        }
    }

    #[test]
    fn a_known_secret_is_hidden_wherever_it_stands() {
        let known = ["hunter2\n".to_owned(), "on".to_owned()];
        assert_eq!(
            hide_known("hunter2 is wrong: go on with -phunter2", &known),
            "(hidden) is wrong: go on with -p(hidden)"
        );
    }

    #[test]
    fn a_sentence_keeps_its_examples_and_loses_what_was_typed() {
        let typed = ["--set".to_owned(), "DB PASS=hunter2".to_owned()];
        assert_eq!(
            hide_in_sentence(
                "invalid \"DB PASS=hunter2\" for http://a:b@c: use token=FILE",
                &typed
            ),
            "invalid \"DB PASS=(hidden)\" for http://a:(hidden)@c: use token=FILE"
        );
    }
}
