//! Restores a swarm from the backup on a founder's card, through the routes that `swarm init
//! --restore` uses.

use crate::bundles::LocalApi;
use skep_backup::file::Sealed;
use skep_backup::restore::{Event, Restore, load_images};
use skep_backup::stream::{Frames, Rest, read_state};
use skep_bundle::passphrase::Passphrase;
use skep_bundle::route::Transport as _;
use skep_types::backup::RESTORE_PATH;
use std::fs::File;
use std::io::{self, Cursor};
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
    let (file, rest) = read_state(&mut backup).map_err(unreadable)?;
    let sealed = Sealed::parse(&file).map_err(|why| format!("{} {why}", path.display()))?;
    let passphrase = Passphrase::new(passphrase.as_bytes());
    let (state, form) = passphrase.unlock(|form| sealed.open(form))?;
    if rest == Rest::Sections {
        let frames = Frames::open(&mut backup, &file, form).map_err(unreadable)?;
        drop(file);
        let restore = Restore {
            node: api,
            path: &path.display().to_string(),
            init: "",
            skips_images: false,
            skips_volumes: false,
            show: &|event| match event {
                Event::Step(text) | Event::Note(text) => log::info!("{text}"),
                Event::Warning(text) => log::warn!("{text}"),
            },
        };
        return restore.run(state, frames.reader(backup)).map(drop);
    }
    // The images come first, so that the first tasks find them.
    if rest == Rest::Images {
        let frames = Frames::open(&mut backup, &file, form).map_err(unreadable)?;
        let (archive, mut writer) = io::pipe().map_err(unreadable)?;
        let decryption = std::thread::spawn(move || frames.decrypt(&mut backup, &mut writer));
        let loaded = load_images(api, Box::new(archive));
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
