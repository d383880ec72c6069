//! Fuzzes catalogue templates and routes. The input is both the template and a service's
//! `skep.route`. Rendering must end without a panic, within the limit on its output.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_control::catalog::{
    Catalog, CatalogTemplate, Health, Instance, OUTPUT_BYTES_MAX, Reader, Service, check_labels,
};
use skep_control::template::TaskContext;

fuzz_target!(|text: &str| {
    let labels = [("skep.route", text), ("skep.tags", "a,b")];
    let service = Service {
        name: "web".into(),
        labels: labels.map(|(k, v)| (k.into(), v.into())).into(),
        instances: vec![Instance {
            task: "task".into(),
            address: [10, 0, 0, 2].into(),
            health: Health::Passing,
            node: "node".into(),
            exposed: vec![80],
        }],
        ..Service::default()
    };
    drop(check_labels(&service.labels));
    let catalog = Catalog {
        services: vec![service],
        nodes: Vec::new(),
    };
    let reader = Reader {
        task: &TaskContext::default(),
        env: &[],
    };
    if let Ok(output) = CatalogTemplate::parse(text).and_then(|it| it.render(&catalog, reader)) {
        assert!(output.len() <= OUTPUT_BYTES_MAX);
    }
});
