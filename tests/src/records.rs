//! Reads and writes the record files that hold a node's identity.

use crate::node::Node;
use std::fs;

impl Node {
    /// Sets the latest time that certificates have proved to this node, in Unix seconds. The agent
    /// reads it at its next start.
    ///
    /// # Panics
    /// If the record cannot be written.
    pub fn set_certificate_time(&self, seconds: u64) {
        self.write_record("clock", &serde_json::json!({"seen": seconds}));
    }

    /// Reads the record `name` from the agent's `node` directory.
    ///
    /// # Panics
    /// If there is no such record.
    pub fn read_record(&self, name: &str) -> serde_json::Value {
        let record = fs::read_to_string(self.data_dir().join("node").join(name));
        let record = record.expect("the record can be read");
        let (_, body) = record.split_once('\n').expect("it has a first line");
        serde_json::from_str(body).expect("it is JSON")
    }

    /// Replaces a record. The agent must not be running.
    ///
    /// # Panics
    /// If the record cannot be written.
    pub fn write_record(&self, name: &str, body: &serde_json::Value) {
        let body = body.to_string();
        let sum = crc32c::crc32c(body.as_bytes());
        let record = format!("skep-record-1 {sum:08x}\n{body}");
        let path = self.data_dir().join("node").join(name);
        fs::write(path, record).expect("the record can be written");
    }
}
