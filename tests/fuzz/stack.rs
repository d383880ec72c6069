//! Fuzzes the stack file parser. An accepted file must print as YAML that parses and prints
//! identically.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_compose::{ComposeError, File, Surroundings};

/// Parses a stack file and prints it as YAML.
fn parse_and_print(text: &str, interpolates: bool) -> Result<String, ComposeError> {
    let file = File {
        name: "stack.yml".into(),
        text: text.into(),
        ..File::default()
    };
    let context = Surroundings {
        folder: "/".into(),
        interpolates,
        ..Surroundings::default()
    };
    let draft = skep_compose::read(&[file], context)?;
    let files = draft.named_files().map(|path| (path, Ok(String::new())));
    let files = files.collect();
    let loaded = draft.finish(&files)?;
    drop(loaded.specs("fuzz"));
    Ok(loaded.stack.to_yaml())
}

fuzz_target!(|text: &str| {
    if let Ok(once) = parse_and_print(text, true) {
        let again = parse_and_print(&once, false).unwrap_or_else(|e| panic!("{e}\n{once}"));
        // A leading line break in a string is lost, as in the docker client.
        if !once.contains("|2") {
            assert_eq!(again, once);
        }
    }
});
