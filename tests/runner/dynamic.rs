//! skep, linked dynamically, so that `delayed_close.rs` reaches its agents and shims.

#[cfg(target_os = "linux")]
#[path = "../../agent/src/role.rs"]
mod role;

fn main() -> std::process::ExitCode {
    cfg_select! {
        target_os = "linux" => role::run(),
        _ => skep_cli::main(std::env::args_os().collect()),
    }
}
