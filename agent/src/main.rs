//! The entry point of the single binary that serves as agent, client and per-container shim.
//! On macOS and Windows it is only the client.

#[cfg(target_os = "linux")]
mod role;

fn main() -> std::process::ExitCode {
    cfg_select! {
        target_os = "linux" => role::run(),
        _ => skep_cli::main(std::env::args_os().collect()),
    }
}
