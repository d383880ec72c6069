//! `skep.toml` as people edit it: with Windows editors, and with mistakes.

use super::*;
use skep_tests::{Fleet, Lan};
use std::sync::Arc;

#[test]
fn a_mistake_is_reported_with_its_line_and_stops_no_container() {
    let fleet = Fleet::prepare();
    let stack = "services: {web: {image: 'web:1', ports: ['8000:8000'], \
        deploy: {placement: {constraints: [engine.labels.room==kitchen]}}}}";
    fleet.create_bundle(stack, &[]);
    fleet.init(&["--bundle", "shop.skep"]).ok();
    let mut node = fleet.flash(&Arc::new(Lan::new()), "founder");
    // Every example is turned on, except the addresses, which are not on the test's LAN.
    edit_settings(&node, |text| {
        let lines = text
            .lines()
            .filter(|line| !line.starts_with("#manager-addresses"));
        let lines = lines.map(|line| {
            line.strip_prefix('#')
                .filter(|it| !it.starts_with(' '))
                .unwrap_or(line)
        });
        let text = lines.collect::<Vec<_>>().join("\r\n");
        format!("\u{feff}{text}")
            .replace("managers = 3", "manager = 3")
            .replace("\"2m\"", "\"fast\"")
    });
    let line_of = |node: &Node, text: &str| {
        let settings = fs::read_to_string(node.card().join("skep.toml")).unwrap();
        1 + settings
            .lines()
            .position(|line| line.starts_with(text))
            .unwrap()
    };
    node.boot();
    let line = line_of(&node, "image-rate");
    wait_for_report(
        &node,
        &format!("skep.toml, line {line}: image-rate: invalid value 'fast'"),
    );
    let line = line_of(&node, "manager = 3");
    wait_for_report(
        &node,
        &format!("skep.toml, line {line}: manager: unknown key"),
    );
    assert_eq!(swarm_state(&node), "inactive");

    edit_settings(&node, |text| {
        text.replace("manager = 3", "managers = 3")
            .replace("fast", "2m")
    });
    node.reboot();
    wait_for_page(&node);
    assert_eq!(card_files(&node), ["shop.skep", "skep.toml"]);
    let name = info(&node, "{{.Name}}");

    // The last correct settings stay in force, so the service's constraint still holds.
    edit_settings(&node, |text| text.replace("\"kitchen\"", "hall"));
    node.reboot();
    wait_for_report(
        &node,
        &format!("skep.toml, line {}: ", line_of(&node, "room")),
    );
    wait_for_page(&node);
    assert!(info(&node, "{{.Labels}}").contains("room=kitchen"));
    assert_eq!(info(&node, "{{.Name}}"), name);

    edit_settings(&node, |text| {
        text.replace("= hall", "= \"hall\"")
            .replace("skep-{serial}", "till-{serial}")
    });
    node.reboot();
    assert!(info(&node, "{{.Labels}}").contains("room=hall"));
    assert_eq!(info(&node, "{{.Name}}"), name.replace("skep", "till"));
}
