//! Gets the passphrase of a bundle's secrets, or of a backup, from the user.

use skep_bundle::passphrase::{PASSPHRASE_BYTES_MAX, Passphrase};
use skep_console::exit::{CliResult, Exit};
use skep_console::files;
use skep_console::prompt::read_secret;

#[derive(Clone, Debug, Default)]
pub struct PassphraseSource {
    /// Without a file, the passphrase comes from standard input.
    pub file: Option<String>,
}

impl PassphraseSource {
    pub fn file(path: &str) -> Self {
        Self {
            file: Some(path.to_owned()),
        }
    }

    /// Reads the passphrase with which something new is sealed.
    pub fn read_new(&self, prompt: &str) -> CliResult<String> {
        self.for_sealing(&self.read(prompt)?)
    }

    /// Refuses a passphrase from this source that is unfit for sealing, and names the source.
    pub fn for_sealing(&self, passphrase: &Passphrase) -> CliResult<String> {
        let name = match self.file.as_deref() {
            None | Some("" | "-") => "standard input",
            Some(path) => path,
        };
        match passphrase.for_sealing() {
            Ok(text) => Ok(text.to_owned()),
            Err(reason) => Err(Exit::failure(format!("{name}: {reason}"))),
        }
    }

    /// Reads the passphrase that opens something from the file, or prompts for it.
    pub fn read(&self, prompt: &str) -> CliResult<Passphrase> {
        self.read_if_given(prompt)?.ok_or_else(|| {
            Exit::failure("the passphrase is empty: type one, or give --passphrase-file")
        })
    }

    /// Like [`Self::read`], but returns `None` for an empty passphrase.
    pub fn read_if_given(&self, prompt: &str) -> CliResult<Option<Passphrase>> {
        let passphrase = match self.file.as_deref() {
            None | Some("") => Passphrase::new(read_secret(prompt)?.as_bytes()),
            Some(path) => Passphrase::read(&files::read(path, PASSPHRASE_BYTES_MAX + 1)?[..])?,
        };
        Ok(Some(passphrase).filter(|passphrase| !passphrase.text.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_in_a_code_page_is_refused_by_name_only_for_something_new() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"K\xfcche\n").unwrap();
        let path = file.path().to_str().unwrap();
        let source = PassphraseSource::file(path);
        let refusal = source.read_new("").unwrap_err().message;
        let start = format!("{path}: the passphrase is not UTF-8");
        assert!(refusal.starts_with(&start), "{refusal}");
        assert_eq!(source.read("").unwrap().text, "K\u{fffd}che");
    }
}
