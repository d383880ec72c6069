//! `skep os` on a whole system: NetworkManager, dpkg and systemd are real.

mod fleet;
mod network;
mod packages;
mod power_cuts;
mod raspberry_pi_os;
mod uplink;
mod wifi;

use skep_tests::sites::Channel;
use skep_tests::{
    Background, CmdOutput, GUEST_TIMEOUT, Guest, Node, System, run_with_timeout, within,
};

/// A guest with skep, and its owner's laptop. The laptop is also the gateway and the web server.
struct Board {
    guest: Guest,
    laptop: Channel,
}

impl Board {
    fn install(system: System, laptop: Channel) -> Self {
        let guest = Guest::start_in(&laptop.internet, system);
        guest.install(&[]).ok();
        // Imager does this when it sets the country.
        guest.ssh("sudo nmcli radio wifi on").ok();
        Self { guest, laptop }
    }

    /// Returns a swarm of one board, which the laptop reaches with an access key.
    fn alone(system: System) -> Self {
        let board = Self::install(system, Channel::prepare());
        let key = board.root("skep swarm init >/dev/null; skep access create laptop --role admin -o /root/key >/dev/null; cat /root/key");
        board.laptop.write("home.access", key.ok());
        board
            .sh("skep access import --name home home.access; skep use home")
            .ok();
        board
    }

    /// Makes the board a worker of a new swarm, and returns its leader. The laptop's commands go there.
    fn join_a_leader(&self) -> Node {
        let leader = Node::start_in(&self.laptop.internet, "leader");
        // The board creates a replicated volume at its own socket.
        leader
            .skep(&["swarm", "init", "--worker-access", "full"])
            .ok();
        let token = leader.skep(&["swarm", "join-token", "-q", "worker"]);
        let address = leader.address();
        self.root(&format!(
            "skep swarm join --token {} {address}:2377",
            token.ok()
        ))
        .ok();
        let host = leader.host();
        self.sh(&format!("skep -H {host} access create laptop --role admin -o home.access; skep access import --name home home.access; skep use home")).ok();
        leader
    }

    /// Makes the board the site `first`, of the ring `test`. Returns the sites `second` and `third`.
    fn join_three_sites(&self) -> [Node; 2] {
        let channel = &self.laptop;
        channel.publish("add", "first --label ring=test");
        channel.publish("add", "second");
        channel.publish("add", "third");
        let others = ["second", "third"].map(|name| channel.boot(name));
        let key = self.root("skep swarm init >/dev/null; skep access create laptop --role admin -o /root/key >/dev/null; cat /root/key");
        channel.write("first.access", key.ok());
        self.sh("skep access import --name first first.access; skep -H skep://first sites join shops first").ok();
        for name in ["first", "second", "third"] {
            channel.wait_for(name, &["idle"]);
        }
        channel.write("passphrase", "of the profiles");
        others
    }

    /// Releases these profiles to the sites, with the ring `test` as the first wave.
    fn release_profiles(&self, number: u32, profiles: &[(&str, &str)]) {
        self.write_profiles(profiles);
        let bundle = format!("os.{number}.skep --passphrase-file passphrase");
        self.sh(&format!("skep bundle create --os os -o {bundle}"))
            .ok();
        self.laptop.publish(
            "release",
            &format!("{bundle} --waves ring=test,100% --soak 1h"),
        );
    }

    /// Waits until `sites ls` prints `text` for the board's site.
    fn wait_for_report(&self, text: &str) {
        within(GUEST_TIMEOUT, text, || {
            std::thread::sleep(std::time::Duration::from_secs(2));
            self.laptop
                .sites("ls", "first")
                .out
                .contains(text)
                .then_some(())
        });
    }

    /// Checks that the board's site reports `reason`, and that the other sites get no order.
    fn check_halt_in_the_first_wave(&self, reason: &str) {
        self.wait_for_report(reason);
        let step = self.sh("skep sites step shops");
        assert!(step.exits(1).out.contains("is halted in wave 1"), "{step}");
        self.laptop.upload();
        for name in ["second", "third"] {
            self.laptop.wait_for(name, &["idle"]);
        }
    }

    /// Runs a script on the laptop.
    #[track_caller]
    fn sh(&self, script: &str) -> CmdOutput {
        let output = run_with_timeout(GUEST_TIMEOUT, &mut self.laptop.shell(script));
        println!("$ {script}\n{}{}", output.out, output.err);
        output
    }

    fn spawn(&self, script: &str) -> Background {
        Background::start(&mut self.laptop.shell(script))
    }

    /// Runs a script on the guest as root, through ssh.
    #[track_caller]
    fn root(&self, script: &str) -> CmdOutput {
        self.guest
            .ssh(&format!("sudo sh -ec '{}'", script.replace('\'', r"'\''")))
    }

    #[track_caller]
    fn wait_until(&self, what: &str, script: &str) {
        println!("waiting until {what}");
        within(GUEST_TIMEOUT, what, || {
            std::thread::sleep(std::time::Duration::from_secs(3));
            (self.root(script).code == 0).then_some(())
        });
    }

    /// Makes the directory `os` have just these profiles, each with its name and its text.
    fn write_profiles(&self, profiles: &[(&str, &str)]) {
        self.laptop.sh("rm -rf os; mkdir -p os/network").ok();
        for (name, text) in profiles {
            self.laptop
                .write(&format!("os/network/{name}.nmconnection"), text);
        }
    }

    /// Returns the names of the profiles that skep has stored or has on trial.
    fn profiles(&self) -> String {
        let listed = self.root("nmcli -g NAME connection | grep ^skep- | sort | xargs");
        listed.ok().to_owned()
    }

    fn cut_power_and_boot(&mut self) {
        self.guest.cut_power();
        self.guest.power_on();
        self.guest.wait_for_ssh();
    }
}

impl Drop for Board {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let units = "-u skep -u 'skep-*' -u NetworkManager";
            eprintln!(
                "{}",
                self.guest
                    .ssh(&format!("sudo journalctl -b -n 150 --no-pager {units}"))
            );
        }
    }
}

/// Returns what a command has printed, once it has ended.
fn finish(mut command: Background) -> String {
    within(GUEST_TIMEOUT, "the command ends", || {
        command.has_exited().then_some(())
    });
    println!("{}", command.output());
    command.output()
}
