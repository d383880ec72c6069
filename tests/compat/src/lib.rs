//! Checks the current code against fixtures that a released version wrote.
//!
//! `format1/` holds stored and transmitted data, and `released/` holds lists of
//! public names. The tests that use them are in modules called `compat`, next
//! to the types that they check. docs/development/compatibility.md describes the fixtures.
//!
//! A missing or empty fixture fails its test. With `SKEP_RECORD_FIXTURES=1`, a
//! test first writes its fixture if the file does not exist. An existing
//! fixture is never overwritten.

mod sample;
mod support;

pub use support::{SelfSigned, require_root};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the path of a fixture, such as `format1/node.tar.xz`.
pub fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(file)
}

/// A line of `released/commits.txt`.
pub struct Released {
    pub commit: String,
    /// The version that its binary prints.
    pub printed: String,
    /// The environment variable that names its binary.
    pub variable: String,
}

/// Parses the text of `released/commits.txt`.
#[track_caller]
pub fn parse_commits(text: &str) -> Vec<Released> {
    let parse = |line: &str| match line.split(' ').collect::<Vec<_>>()[..] {
        [commit, printed, variable] if commit.len() == 40 => Released {
            commit: commit.to_owned(),
            printed: printed.to_owned(),
            variable: variable.to_owned(),
        },
        _ => panic!("released/commits.txt: expected FULL_COMMIT VERSION VARIABLE: {line:?}"),
    };
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.map(parse).collect()
}

/// Returns whether this run should write the fixture `file`.
pub fn should_record(file: &str) -> bool {
    std::env::var_os("SKEP_RECORD_FIXTURES").is_some() && !path(file).exists()
}

/// Checks that every stored JSON record still parses as `T` and keeps each of
/// its fields.
#[track_caller]
pub fn json<T: Serialize + DeserializeOwned>(name: &str) {
    json_without::<T>(name, &[]);
}

/// Like [`json`], but fields with the `retired` names may be gone. The caller explains why nothing is lost.
#[track_caller]
pub fn json_without<T: Serialize + DeserializeOwned>(name: &str, retired: &[&str]) {
    let file = format!("format1/{name}.jsonl");
    for line in lines(&file, || sample::all::<T>().iter().map(to_json).collect()) {
        let mut stored = parse(&line);
        remove_fields(&mut stored, retired);
        match serde_json::from_str::<T>(&line) {
            Ok(value) => assert_keeps(&file, &stored, &to_value(&value)),
            Err(error) => panic!("{file}: cannot parse {line}: {error}"),
        }
    }
}

fn remove_fields(value: &mut Value, names: &[&str]) {
    if let Value::Object(fields) = value {
        fields.retain(|name, _| !names.contains(&name.as_str()));
        for field in fields.values_mut() {
            remove_fields(field, names);
        }
    }
}

/// One line of a postcard fixture: the bytes in base64, and what they mean.
#[derive(Serialize, Deserialize)]
struct Encoded<T> {
    bytes: String,
    value: T,
}

/// Checks that every stored postcard message decodes to the same field values,
/// and encodes to the same bytes, which older nodes and shims must read.
#[track_caller]
pub fn postcard<T: Serialize + DeserializeOwned>(name: &str) {
    let file = format!("format1/{name}.jsonl");
    let encode = |value: &T| {
        let bytes = postcard::to_vec(value).expect("postcard encodes the value");
        BASE64_STANDARD.encode(bytes)
    };
    let record = |value: &T| {
        let bytes = encode(value);
        to_json(&Encoded { bytes, value })
    };
    for line in lines(&file, || sample::all().iter().map(record).collect()) {
        let stored: Encoded<Value> = serde_json::from_str(&line).expect("the fixture is valid");
        let value = match postcard::from_bytes::<T>(&from_base64(&stored.bytes)) {
            Ok(value) => value,
            Err(error) => panic!("{file}: cannot decode {}: {error}", stored.value),
        };
        assert_keeps(&file, &stored.value, &to_value(&value));
        assert_eq!(encode(&value), stored.bytes, "{file}: the encoding changed");
    }
}

/// Checks that a hand-written encoder still produces the stored bytes.
#[track_caller]
pub fn bytes(name: &str, current: &[u8]) {
    let file = format!("format1/{name}.base64");
    let stored = lines(&file, || vec![BASE64_STANDARD.encode(current)]);
    let stored = from_base64(&stored.concat());
    assert_eq!(current, stored, "{file}: the encoding changed");
}

/// Checks that `current` still has every field of the stored JSON value.
#[track_caller]
pub fn value(name: &str, current: &impl Serialize) {
    let file = format!("format1/{name}.json");
    let stored = lines(&file, || vec![format!("{:#}", to_value(current))]);
    assert_keeps(&file, &parse(&stored.concat()), &to_value(current));
}

/// Checks that a record which was read and encoded again has lost nothing. JSON may have gained
/// fields.
#[track_caller]
pub fn rewritten(name: &str, stored: &[u8], current: &[u8]) {
    rewritten_without(name, stored, current, &[]);
}

/// Like [`rewritten`], but fields with the `retired` names may be gone.
#[track_caller]
pub fn rewritten_without(name: &str, stored: &[u8], current: &[u8], retired: &[&str]) {
    match [stored, current].map(serde_json::from_slice::<Value>) {
        [Ok(mut stored), Ok(current)] => {
            remove_fields(&mut stored, retired);
            assert_keeps(name, &stored, &current);
        }
        _ => assert_eq!(current, stored, "{name}: the encoding changed"),
    }
}

/// Returns the file `./NAME` of a fixture that is a tar archive.
#[track_caller]
pub fn archived_file(fixture: &str, name: &str) -> Vec<u8> {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--to-stdout", "--file"]);
    tar.arg(path(fixture)).arg(format!("./{name}"));
    let output = tar.output().expect("tar is installed");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{fixture}: {error}");
    output.stdout
}

/// Checks that `current` includes every name in the released list.
#[track_caller]
pub fn names(list: &str, current: impl IntoIterator<Item = String>) {
    let file = format!("released/{list}.txt");
    let current: BTreeSet<String> = current.into_iter().collect();
    let mut missing = lines(&file, || current.iter().cloned().collect());
    missing.retain(|name| !current.contains(name));
    assert!(missing.is_empty(), "{file}: removed: {missing:#?}");
}

/// Returns the lines of a fixture, after recording it if that was requested.
#[track_caller]
fn lines(file: &str, record: impl FnOnce() -> Vec<String>) -> Vec<String> {
    if should_record(file) {
        fs::write(path(file), record().join("\n") + "\n").expect("the fixture can be written");
    }
    let text = fs::read_to_string(path(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
    assert!(!text.trim().is_empty(), "{file} is empty");
    text.lines().map(str::to_owned).collect()
}

#[track_caller]
fn assert_keeps(file: &str, stored: &Value, current: &Value) {
    let lost = differences("", stored, Some(current));
    assert!(lost.is_empty(), "{file}:\n{}", lost.join("\n"));
}

/// Lists the fields of `stored` that `current` lacks or has another value for.
/// `current` may have additional fields.
fn differences(at: &str, stored: &Value, current: Option<&Value>) -> Vec<String> {
    match (stored, current) {
        (Value::Object(stored), Some(Value::Object(current))) => stored
            .iter()
            .flat_map(|(key, field)| differences(&format!("{at}/{key}"), field, current.get(key)))
            .collect(),
        (Value::Array(stored), Some(Value::Array(current))) if stored.len() == current.len() => {
            let items = stored.iter().zip(current).enumerate();
            items
                .flat_map(|(index, (old, new))| {
                    differences(&format!("{at}/{index}"), old, Some(new))
                })
                .collect()
        }
        (_, Some(current)) if current == stored => Vec::new(),
        (_, Some(current)) => vec![format!("{at}: was {stored}, is {current}")],
        (_, None) => vec![format!("{at}: was {stored}, is missing")],
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the value can be written as JSON")
}

/// Converts through text, so that floats are rounded like the stored ones.
fn to_value(value: &impl Serialize) -> Value {
    parse(&to_json(value))
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).expect("the fixture is valid JSON")
}

/// Decodes standard base64.
pub fn from_base64(text: &str) -> Vec<u8> {
    BASE64_STANDARD.decode(text).expect("the fixture is base64")
}

/// Compares a page of `docs/reference` with the text that the code's tables give. With
/// `SKEP_WRITE_DOCS` set, writes the page.
pub fn check_reference(name: &str, text: &str) {
    let text = format!("{text}\n<!-- Generated: run the unit tests with SKEP_WRITE_DOCS=1. -->\n");
    check_generated(&format!("docs/reference/{name}"), &text);
}

/// Compares a file of the repository with the text that the code's tables give. With
/// `SKEP_WRITE_DOCS` set, writes the file.
pub fn check_generated(name: &str, text: &str) {
    let path = format!("{}/../../{name}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("SKEP_WRITE_DOCS").is_some() {
        std::fs::write(&path, text).expect("the file is writable");
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|file| file == text);
    assert!(
        is_current,
        "{name} is outdated: run this test with SKEP_WRITE_DOCS=1"
    );
}

/// Adds a page to the reference of the book that `cross/book` is building, if it is building one.
pub fn add_to_book(name: &str, text: &str) {
    if let Some(book) = std::env::var_os("SKEP_BOOK_SOURCE") {
        let path = std::path::Path::new(&book).join("reference").join(name);
        std::fs::write(path, text).expect("the page is writable");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "/anonymous: was")]
    fn a_renamed_field_with_a_default_is_detected() {
        #[derive(Default, Serialize, Deserialize)]
        #[serde(default)]
        struct Volume {
            name: String,
            created: String,
            labels: Value,
            options: Value,
            is_anonymous: bool,
        }
        json::<Volume>("volume");
    }

    #[test]
    #[should_panic(expected = "/finished: was")]
    fn swapped_postcard_fields_are_detected() {
        #[derive(Serialize, Deserialize)]
        struct ExitRecord {
            code: i32,
            signal: i32,
            oom_killed: bool,
            error: String,
            finished: i64,
            started: i64,
            pid: i32,
        }
        postcard::<ExitRecord>("shim-exit-record");
    }

    #[test]
    #[should_panic(expected = "released/agent-flags.txt: removed")]
    fn a_removed_name_is_detected() {
        names("agent-flags", ["--no-vxlan".to_owned()]);
    }

    #[test]
    #[should_panic(expected = "released/no/such-list.txt: No such file")]
    fn a_missing_fixture_fails() {
        names("no/such-list", []);
    }
}
