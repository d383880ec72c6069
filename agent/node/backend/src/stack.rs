//! What the API hands to the node to deploy a bundle.

/// A bundle without its layers, which a restricted worker has passed on. Nothing in it is verified.
pub struct WorkerBundle {
    pub file_name: String,
    pub bytes: Vec<u8>,
    pub passphrase: Option<String>,
    /// One of these must have signed it. There is at least one.
    pub keys: Vec<skep_images::bundle::PublicKey>,
}
