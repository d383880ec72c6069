//! The examples and the list of service labels at the end of a command's help and man page.

use super::command::Command;

/// One command line each. A test parses them with the commands' own flag tables.
const EXAMPLES: &str = "\
skep run -d --name web -p 8080:80 --restart unless-stopped nginx
skep run --rm -it --device /dev/ttyUSB0 debian bash
skep exec -it web sh
skep ps -a --filter status=exited
skep logs -f --tail 100 web
skep inspect -f {{.State.Status}} web
skep cp web:/etc/nginx/nginx.conf .
skep images
skep load -i web.tar
skep save -o web.tar web:1
skep pull --platform linux/arm64 nginx:1.27
skep push registry.lan/team/web:2
skep login -u ann registry.lan
skep image prefetch web:3
skep card --from raspios-lite.img.xz --provision fleet/member -o member.img
skep network create -d overlay --attachable front
skep volume create -o type=nfs -o o=addr=nas.local -o device=:/export/data data
skep swarm init --advertise-addr 192.168.1.20
skep swarm init --restore swarm.backup
skep swarm backup -o swarm.backup
skep swarm join-token worker
skep swarm join-token --expires 48h --uses 10 worker
skep swarm join --token SWMTKN-1-... 192.168.1.20:2377
skep swarm update --autopilot 3
skep swarm upgrade skep_1.1.0_arm64.tar.gz skep_1.1.0_armhf.tar.gz
skep ui
skep ui --listen 0.0.0.0:8443 --tls-cert desk.pem --tls-key desk.key
skep node ls
skep node update --availability drain board2
skep node promote board2 board3
skep service create --name web --replicas 3 -p 8080:80 nginx
skep service create --name zigbee -l skep.devices=/dev/ttyUSB0 -l skep.sticky=true zigbee:1
skep service create -d --name backup --mode replicated-job -l skep.schedule=@daily backup:1
skep service update --image web:2 --update-order start-first web
skep service update --label-add skep.autoscale.max=6 --label-add skep.autoscale.cpu=60 web
skep service scale web=5
skep service ps --no-trunc web
skep service logs -f web
skep service rollback web
skep secret create db-password password.txt
skep config create app app.conf
skep stack deploy -c stack.yml shop
skep stack config -c stack.yml -c production.yml
skep bundle create stack.yml -o shop.skep --platform linux/arm64
skep bundle deploy shop.skep
skep fleet init shop --managers 3 --bundle shop.skep
skep completion bash > /etc/bash_completion.d/skep
skep completion zsh > /usr/local/share/zsh/site-functions/_skep
skep completion fish > ~/.config/fish/completions/skep.fish
skep man /usr/local/share/man/man1";

/// Each label as `LABEL=EXAMPLE`, with its description.
const LABELS: [(&str, &str); 19] = [
    (
        "skep.devices=/dev/ttyUSB0",
        "Give devices to the tasks, and place them on nodes that have these",
    ),
    ("skep.privileged=true", "As run --privileged"),
    ("skep.pid=host", "As run --pid host"),
    ("skep.ipc=host", "As run --ipc host"),
    (
        "skep.sticky=true",
        "Keep each task on the node that has its volumes",
    ),
    (
        "skep.reschedule-after=10m",
        "Wait this long for a lost node before replacing its tasks",
    ),
    (
        "skep.start-timeout=90s",
        "Fail a task that takes longer to become ready",
    ),
    (
        "skep.fence=true",
        "Never run a slot's task twice: stop it when its node is cut off",
    ),
    (
        "skep.balance=local",
        "Prefer tasks on the caller's own node",
    ),
    (
        "skep.publish.8080=eth0",
        "Publish a port at one interface or address only",
    ),
    (
        "skep.rebalance=true",
        "Move running tasks to nodes that join",
    ),
    (
        "skep.autoscale.max=6",
        "Scale by load, with .min, and .cpu (percent) or .rps (connections a second)",
    ),
    (
        "skep.schedule=@daily",
        "Run a job by a cron schedule, with .zone, .overlap and .catch-up",
    ),
    (
        "skep.depends-on=db:healthy",
        "Delay the first start until others are started, healthy or completed",
    ),
    (
        "skep.prefetch=true",
        "Download the image to all nodes before a stack or bundle is deployed",
    ),
    (
        "skep.reload=HUP",
        "Send this signal when a catalog config changes, or with restart replace the task",
    ),
    (
        "skep.route=shop.lan/api:8080",
        "Tell catalog configs which requests to send here",
    ),
    (
        "skep.port=8080",
        "The port in catalog configs, which also read skep.tags and skep.meta.KEY",
    ),
    (
        "skep.rotate=true",
        "On a secret or config: new content under its name updates its services",
    ),
];

/// Returns the titles and texts of the sections that a command has.
pub(crate) fn sections(command: &Command) -> Vec<(&'static str, String)> {
    let is_for_command = |line: &&str| {
        let mut names = command.names.iter();
        names.any(|name| format!("{line} ").starts_with(&format!("skep {name} ")))
    };
    let examples: Vec<&str> = EXAMPLES.lines().filter(is_for_command).collect();
    let has_labels = ["service create", "service update"].contains(&command.names[0]);
    let labels = LABELS.iter().filter(|_| has_labels);
    let labels = labels
        .map(|(label, about)| format!("{label:28}{about}\n"))
        .collect();
    let mut sections = vec![("Labels", labels), ("Examples", examples.join("\n"))];
    sections.retain(|(_, text)| !text.is_empty());
    sections
}

/// Returns each label's name, including the equals sign, and its description.
pub(crate) fn label_names() -> impl Iterator<Item = (&'static str, &'static str)> {
    LABELS
        .iter()
        .filter_map(|(label, about)| Some((label.split_inclusive('=').next()?, *about)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::flags;
    use crate::{commands, opts};

    #[test]
    fn every_example_is_a_valid_command_line() {
        for line in EXAMPLES.lines() {
            let argv = line.split(' ').skip(1).take_while(|arg| *arg != ">");
            let argv: Vec<String> = argv.map(str::to_owned).collect();
            let (command, used) = commands::find(&argv).expect(line);
            let order = match command.flags_end_at_operand {
                true => flags::FlagOrder::FlagsFirst,
                false => flags::FlagOrder::Mixed,
            };
            let table = flags::table(command.flags);
            let parsed = flags::parse(&table, &argv[used..], order, opts::check).expect(line);
            assert_eq!(command.arity.check(parsed.operands.len()), None, "{line}");
        }
    }
}
