//! systemd restarts a hung agent, and `node reboot` reboots the machine.

use crate::{check_service, install_service};
use skep_tests::{GUEST_TIMEOUT, Guest, within};

#[test]
fn a_hung_agent_is_restarted_and_a_node_reboots_on_request() {
    let mut guest = Guest::start();
    install_service(&guest);
    let task = "skep inspect -f '{{.State.Pid}}' $(skep ps -q)";
    let pid = guest.ssh(task);
    guest
        .ssh("sudo kill -STOP $(systemctl show -P MainPID skep)")
        .ok();
    within(GUEST_TIMEOUT, "a new agent answers", || {
        let restarted = "[ $(systemctl show -P NRestarts skep) = 1 ] && skep node ls";
        (guest.ssh(restarted).code == 0).then_some(())
    });
    assert_eq!(guest.ssh(task).ok(), pid.ok());

    guest
        .ssh("skep node reboot self")
        .fails_with("lose its quorum");
    // The connection may end before the client's exit code arrives.
    guest.ssh("skep node reboot --force self");
    guest.follow_reboot();
    check_service(&guest);
}
