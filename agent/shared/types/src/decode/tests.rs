//! Compares the decoder with `serde_json`'s own, for each shape of Serde's data model.

use super::*;
use serde::Deserialize;
use serde_json::json;
use skep_model::NodeId;
use std::collections::BTreeMap;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
enum Colour {
    Red,
}

#[derive(Debug, PartialEq, Deserialize)]
enum Shape {
    Point,
    Circle(u8),
    Line(u8, u8),
    Square { side: u8 },
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(i64),
    Words(Vec<String>),
}

#[derive(Debug, PartialEq, Deserialize)]
struct Flattened {
    side: u8,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Everything {
    flag: bool,
    small: u8,
    signed: i64,
    ratio: f64,
    letter: Option<char>,
    text: String,
    name: Option<NodeId>,
    list: Vec<u8>,
    pair: (u8, u8),
    shape: Option<Shape>,
    by_number: BTreeMap<i8, u8>,
    by_colour: BTreeMap<Colour, u8>,
    by_name: BTreeMap<NodeId, Vec<u8>>,
    untagged: Option<Untagged>,
    flattened: Option<Flattened>,
    anything: Value,
}

#[test]
fn every_field_takes_the_values_that_serde_json_takes() {
    let fields = "flag small signed ratio letter text name list pair shape by_number by_colour \
                  by_name untagged flattened anything unknown";
    let values = json!([
        null, true, 0, 7, 256, -1, 1.5, u64::MAX, "", "x", "Point", "Circle", "Red",
        [], [1], [1, 2], [1, 2, 3], ["x"], {}, {"-1": 1}, {"999": 1}, {"Red": 1}, {"x": [1]},
        {"Point": null}, {"Point": 1}, {"Circle": 1}, {"Line": [1, 2]}, {"Line": [1, 2, 3]},
        {"Square": {"side": 1}}, {"Square": {}}, {"Circle": 1, "Point": null}, {"side": 1, "x": [{}]}
    ]);
    for field in fields.split_whitespace() {
        for value in values.as_array().unwrap() {
            let body = json!({field: value});
            let expected = Everything::deserialize(&body).ok();
            assert_eq!(from_value(&body).ok(), expected, "{body}");
        }
    }
}

#[test]
fn errors_name_the_field() {
    for (body, message) in [
        (
            json!(1),
            "invalid type: integer `1`, expected struct Everything",
        ),
        (
            json!({"small": null}),
            "small: invalid type: null, expected u8",
        ),
        (
            json!({"small": 256}),
            "small: invalid value: integer `256`, expected u8",
        ),
        (
            json!({"by_name": {"b": [1, "x"]}}),
            "by_name.b[1]: invalid type: string \"x\", expected u8",
        ),
        (
            json!({"by_colour": {"Blue": 1}}),
            "by_colour.Blue: unknown variant `Blue`, expected `Red`",
        ),
        (
            json!({"shape": {"Square": {}}}),
            "shape.Square: missing field `side`",
        ),
    ] {
        let error = from_value::<Everything>(&body).unwrap_err();
        assert_eq!(error.to_string(), message);
    }
    let error = from_value::<Vec<Everything>>(&json!([{}, {"flag": 1}])).unwrap_err();
    assert_eq!(error.path(), "[1].flag");
}

#[test]
fn an_empty_array_counts_as_an_empty_struct() {
    assert_eq!(from_value(&json!([])).ok(), Some(Everything::default()));
}

#[test]
fn null_members_count_as_absent() {
    let lists: Vec<BTreeMap<String, Vec<u8>>> = decode(json!([{"a": null, "b": [1]}])).unwrap();
    assert_eq!(lists, [BTreeMap::from([("b".into(), vec![1])])]);
}
