//! Tests of whole operations, on temporary directories and a server in memory.

mod colleagues;
mod leavers;
mod members;
mod owner;
mod plans;
mod probe;
mod releases;
mod reports;
mod secrets;
mod webdav;

use skep_console::exit::CliResult;

#[track_caller]
fn assert_fails<T>(result: CliResult<T>, reason: &str) {
    let Err(exit) = result else {
        panic!("expected the failure {reason:?}");
    };
    assert!(exit.message.contains(reason), "{reason}: {}", exit.message);
}
