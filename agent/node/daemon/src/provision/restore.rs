//! Restores a swarm from the backup on a founder's card, through the routes that `swarm init
//! --restore` uses.

use crate::bundles::LocalApi;
use skep_backup::file::Sealed;
use skep_backup::stream::{Frames, read_state};
use skep_bundle::passphrase::Passphrase;
use skep_bundle::route::Transport as _;
use skep_types::backup::RESTORE_PATH;
use skep_types::image::ProgressMessage;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Cursor};
use std::path::Path;

/// Blocks.
pub(super) fn restore(api: &LocalApi, path: &Path, passphrase: &str) -> Result<(), String> {
    let unreadable = |error: io::Error| match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            format!(
                "{} is truncated or damaged: use another copy",
                path.display()
            )
        }
        _ => format!("read {}: {error}", path.display()),
    };
    let mut backup = File::open(path).map_err(unreadable)?;
    let (file, has_images) = read_state(&mut backup).map_err(unreadable)?;
    let sealed = Sealed::parse(&file).map_err(|why| format!("{} {why}", path.display()))?;
    let passphrase = Passphrase::new(passphrase.as_bytes());
    let (state, form) = passphrase.unlock(|form| sealed.open(form))?;
    // The images come first, so that the first tasks find them.
    if has_images {
        let frames = Frames::open(&mut backup, &file, form).map_err(unreadable)?;
        let (archive, mut writer) = io::pipe().map_err(unreadable)?;
        let decryption = std::thread::spawn(move || frames.decrypt(&mut backup, &mut writer));
        let loaded = load_images(api, archive);
        if let Ok(Err(error)) = decryption.join()
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            return Err(unreadable(error));
        }
        loaded.map_err(|reason| format!("failed to load the backup's images: {reason}"))?;
    }
    drop(file);
    let response = api.post(RESTORE_PATH, Box::new(Cursor::new(state)));
    response.map(drop).map_err(|failure| failure.message)
}

fn load_images(api: &LocalApi, archive: io::PipeReader) -> Result<(), String> {
    let response = api.post("/images/load?quiet=1", Box::new(archive));
    for line in BufReader::new(response.map_err(|failure| failure.message)?).lines() {
        let line = line.map_err(|error| error.to_string())?;
        let message: ProgressMessage = serde_json::from_str(&line).unwrap_or_default();
        if !message.error.is_empty() {
            return Err(message.error);
        }
    }
    Ok(())
}
