//! The data that tasks mount: local volumes, host paths and a project's files.

mod data_mounts;
mod host_path;
mod own_files;
mod project_mount;
mod set_aside;
mod storage;
mod volume;

pub use data_mounts::*;
pub use host_path::*;
pub use own_files::*;
pub use project_mount::*;
pub use set_aside::*;
pub use storage::*;
pub use volume::*;
