//! Holds every row of the label table to the same rules.

use super::*;
use crate::*;

const SCOPES: [Scope; 7] = [
    Scope::Service,
    Scope::Container,
    Scope::Resource,
    Scope::File,
    Scope::Node,
    Scope::Engine,
    Scope::Swarm,
];

fn one(name: &str, value: &str) -> Labels {
    Labels::from([(name.to_owned(), value.to_owned())])
}

fn warned(scope: Scope, name: &str, value: &str) -> String {
    warnings(scope, &one(name, value)).collect()
}

#[test]
fn every_example_is_valid_in_its_scope_and_warned_of_in_the_others() {
    for label in TABLE {
        let example = label.example();
        let (name, value) = example.split_once('=').unwrap();
        assert_eq!(check(label.scope, &one(name, value)), Ok(()));
        assert_eq!(warned(label.scope, name, value), "");
        for scope in SCOPES.into_iter().filter(|it| find(*it, name).is_none()) {
            let warning = warned(scope, name, value);
            assert!(
                warning.contains(&format!("{name} has no effect on")),
                "{warning}"
            );
        }
    }
}

#[test]
fn every_invalid_value_is_reported_by_name() {
    for label in TABLE.iter().filter(|label| label.value != Value::Text) {
        for value in ["", "maybe", "-1"] {
            assert!(warned(label.scope, label.name, value).contains(label.name));
            let error = check(label.scope, &one(label.name, value)).err();
            assert_eq!(
                error.is_some_and(|it| it.contains(label.name)),
                label.is_strict
            );
        }
    }
}

#[test]
fn unknown_labels_are_warned_of_and_other_programs_labels_are_not() {
    for scope in SCOPES {
        for name in [
            "skep.stiky",
            "Skep.fence",
            "skep.Fence",
            " skep.fence",
            "skep.",
        ] {
            assert!(warned(scope, name, "true").contains(name), "{name}");
        }
        assert!(!warned(scope, "skep.a\nb", "").contains('\n'));
        for name in ["sticky", "skeptic", "com.example.skep.fence", "ééé"] {
            assert_eq!(warned(scope, name, "true"), "");
        }
    }
}

#[test]
fn every_boolean_is_read_in_its_usual_spellings() {
    type Reader = fn(&Labels) -> bool;
    let readers: [(&str, Reader); 5] = [
        (FENCE_LABEL, is_fenced),
        (PREFETCH_LABEL, is_prefetched),
        (PRIVILEGED_LABEL, is_privileged),
        (ROTATE_LABEL, is_rotatable),
        (STICKY_LABEL, is_sticky),
    ];
    let spellings = [
        (
            true,
            ["true", "True", "TRUE", "t", "yes", "Y", "on", "1", " true "],
        ),
        (
            false,
            [
                "false", "False", "FALSE", "f", "no", "N", "off", "0", " false ",
            ],
        ),
    ];
    for (expected, texts) in spellings {
        for text in texts {
            for (name, read) in readers {
                assert_eq!(read(&one(name, text)), expected, "{name}={text}");
            }
            for label in TABLE.iter().filter(|label| label.value == Value::Boolean) {
                assert_eq!(warned(label.scope, label.name, text), "");
            }
        }
    }
}

#[test]
fn a_publish_label_that_restricts_no_port_is_warned_of() {
    let port = |published_port, host_ip: &str| PortConfig {
        published_port,
        target_port: 80,
        host_ip: host_ip.into(),
        ..PortConfig::default()
    };
    for (number, host, warnings) in [
        ("8080", "eth0", 0),
        ("8081", "192.0.2.1", 0),
        ("8081", "eth0", 1),
        ("8080", "", 1),
        ("80", "eth0", 1),
        ("08080", "eth0", 1),
        ("http", "eth0", 1),
    ] {
        let spec = ServiceSpec {
            labels: one(&format!("{PUBLISH_LABEL}{number}"), host),
            endpoint_spec: Some(EndpointSpec {
                ports: vec![port(8080, ""), port(8081, "192.0.2.1")],
                ..EndpointSpec::default()
            }),
            ..ServiceSpec::default()
        };
        assert_eq!(service_warnings(&spec).len(), warnings, "{number}={host}");
    }
}

#[test]
fn the_manual_has_the_table() {
    let row = |label: &Label| {
        let texts = [label.help, label.details].into_iter();
        let texts: Vec<&str> = texts.filter(|text| !text.is_empty()).collect();
        (label.example(), texts.join(". "))
    };
    let mut services = "| label | effect |\n|---|---|\n".to_owned();
    for (example, text) in of(Scope::Service).map(row) {
        services += &format!("| `{example}` | {text} |\n");
    }
    let mut others = "| on | label | effect |\n|---|---|---|\n".to_owned();
    for scope in &SCOPES[1..] {
        for (example, text) in of(*scope).map(row) {
            others += &format!("| {} | `{example}` | {text} |\n", scope.describe().0);
        }
    }
    let page = format!(
        "# Labels\n\n[Services](#labels) says how to set them.\n\n\
         ## Of services\n\n{services}\n## Of other objects\n\n{others}"
    );
    // The table's links are relative to docs/reference/services.md.
    let page = page.replace("](#", "](services.md#");
    skep_compat::check_reference("labels.md", &page);
}
