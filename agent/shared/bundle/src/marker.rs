//! Names the *marker*: the config by which a swarm remembers a bundle whose medium cannot.

use skep_images::Digest;
use skep_model::ClusterId;
use skep_types::stack::MARKER_PREFIX;

/// Separates the bundle's digest from the swarm's ID in a heading.
pub const IN_SWARM: &str = " in swarm ";
/// Digits of a digest in a marker's name.
const MARKER_DIGITS: usize = 32;

/// Returns the line that names one bundle in one swarm. Result files begin with it.
pub fn heading(bundle: &str, swarm: &ClusterId) -> String {
    format!("{bundle}{IN_SWARM}{swarm}")
}

pub struct Marker {
    pub name: String,
    /// One line, because many markers may accumulate.
    pub content: String,
}

impl Marker {
    pub fn new(file_name: &str, heading: &str) -> Self {
        // The same content under another file name is a different stack.
        let content = format!("{file_name} {heading}");
        let hex = Digest::of(content.as_bytes()).hex();
        let name = format!("{MARKER_PREFIX}{hex:.MARKER_DIGITS$}");
        Self { name, content }
    }
}
