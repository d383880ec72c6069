//! The small files in which a node keeps who it is, as a test reads and changes them.

use crate::board::Board;
use std::fs;

impl Board {
    /// The latest time that a certificate proved to this board, in seconds
    /// since 1970; its agent reads it at its next start.
    ///
    /// # Panics
    /// When it cannot be written.
    pub fn set_certificate_time(&self, seconds: u64) {
        self.write_record("clock", &serde_json::json!({"seen": seconds}));
    }

    /// What the agent keeps in a file of its folder `node`.
    ///
    /// # Panics
    /// When there is no such record.
    pub fn read_record(&self, name: &str) -> serde_json::Value {
        let record = fs::read_to_string(self.data().join("node").join(name));
        let record = record.expect("the record can be read");
        let (_, body) = record.split_once('\n').expect("it has a first line");
        serde_json::from_str(body).expect("it is JSON")
    }

    /// Replaces that, while the agent does not run.
    ///
    /// # Panics
    /// When it cannot be written.
    pub fn write_record(&self, name: &str, body: &serde_json::Value) {
        let body = body.to_string();
        let sum = crc32c::crc32c(body.as_bytes());
        let record = format!("skep-record-1 {sum:08x}\n{body}");
        let path = self.data().join("node").join(name);
        fs::write(path, record).expect("the record can be written");
    }
}
