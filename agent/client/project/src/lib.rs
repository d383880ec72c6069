//! Turns a Compose project on this computer into the parts of a bundle.
//!
//! | step | module |
//! |---|---|
//! | read the files and their variables | `load`, `environment`, `env_files` |
//! | pack what the services mount | [`files`] |
//! | read the secrets and configs, and print the stack | `contents` |
//! | collect the files that the fleet keeps | `inputs` |
//! | choose each image's source | [`images`], `incomplete` |
//! | have Docker build | [`build`] |
//!
//! [`os`], [`upgrade`] and [`fleet`] read and write the other files that an owner prepares for boards.
//!
//! It sends no request itself: its caller implements [`images::Fleet`], [`images::Laptop`] and
//! [`docker::Docker`]. It writes its warnings to standard error.

pub mod build;
mod bundle_file;
pub mod check;
mod contents;
pub mod docker;
mod env_files;
mod environment;
mod file_sources;
pub mod files;
pub mod fleet;
pub mod ignored;
pub mod images;
mod incomplete;
mod inputs;
pub mod keys;
mod load;
mod order;
pub mod os;
mod passphrase;
pub mod preflight;
mod prepare;
mod selected;
pub mod upgrade;

pub use bundle_file::{check_restart_policies, write_bundle};
pub use contents::{Contents, read_content};
pub use environment::{Environment, means_on};
pub use load::{NAME_VARIABLE, Project, Reading, project_name};
pub use order::dependencies_first;
pub use passphrase::PassphraseSource;
pub use selected::Selected;
