//! Creates the files that tests execute.
//!
//! Invariant: only `install` opens them for writing. Between `fork` and `exec`, a child of any thread
//! has a copy of each descriptor of this process, and the kernel refuses to execute a file that is
//! open for writing (`ETXTBSY`).

use crate::{run, run_with_input};
use std::path::Path;
use std::process::Command;

/// Creates or replaces the shell script `path`, whose commands are `script`.
#[track_caller]
pub fn write_script(path: &Path, script: &str) {
    write_executable(path, format!("#!/bin/sh\n{script}\n").as_bytes());
}

/// Creates or replaces the executable file `path`.
#[track_caller]
pub fn write_executable(path: &Path, content: &[u8]) {
    run_with_input(&mut install(Path::new("/dev/stdin"), path), content).ok();
}

/// Creates or replaces `path` with an executable copy of `source`.
#[track_caller]
pub fn copy_executable(source: &Path, path: &Path) {
    run(&mut install(source, path)).ok();
}

fn install(source: &Path, path: &Path) -> Command {
    let mut command = Command::new("install");
    command.arg("-DT").arg(source).arg(path);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_script_runs_while_other_threads_start_programs() {
        let write_and_run = || {
            let file = run(&mut Command::new("mktemp"));
            let path = Path::new(file.ok());
            for round in 0..100 {
                write_script(path, &format!("echo {round}"));
                assert_eq!(run(&mut Command::new(path)).ok(), round.to_string());
            }
            std::fs::remove_file(path).unwrap();
        };
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(write_and_run);
            }
        });
    }
}
