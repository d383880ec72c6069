//! Fuzzes API request bodies. Any JSON must be rejected or survive a serialization round trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_model::{Config, HostConfig, NetworkSpec, NodeSpec, ServiceSpec};
use std::fmt::Debug;

fuzz_target!(|bytes: &[u8]| {
    // The first byte selects the body type, so that all types share one corpus.
    let Some((kind, body)) = bytes.split_first() else {
        return;
    };
    let Ok(mut json) = serde_json::from_slice::<Value>(body) else {
        return;
    };
    strip_nulls(&mut json);
    match kind % 5 {
        0 => round_trip::<ServiceSpec>(json),
        1 => round_trip::<Config>(json),
        2 => round_trip::<NetworkSpec>(json),
        3 => round_trip::<NodeSpec>(json),
        _ => round_trip::<HostConfig>(json),
    }
});

fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(json: Value) {
    let Ok(first) = serde_json::from_value::<T>(json) else {
        return;
    };
    let written = serde_json::to_value(&first).expect("what was read can be written");
    let mut stripped = written.clone();
    strip_nulls(&mut stripped);
    let again = serde_json::from_value::<T>(stripped);
    assert_eq!(again.ok().as_ref(), Some(&first), "written as {written}");
}

/// Removes null fields, as the API does. In Go's decoder, null leaves a field unchanged.
fn strip_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(strip_nulls);
        }
        Value::Array(list) => list.iter_mut().for_each(strip_nulls),
        _ => {}
    }
}
