//! The owner's commands, where no site runs.

use skep_tests::sites::Channel;
use skep_tests::{Node, sample};

const CHECKSUMS: &str = "find shops -type f | sort | xargs sha256sum";

fn with_two_sites() -> Channel {
    let channel = Channel::start();
    channel.write("token.txt", "t");
    channel
        .sites("add", "berlin --set PORT=80 --secret token=token.txt")
        .ok();
    channel
        .sites("add", "paris --set PORT=81 --secret token=token.txt")
        .ok();
    channel.write(
        "stack.yml",
        "x-skep-site: [PORT]\nsecrets: {token: {file: none}}\nservices:\n  \
         web: {image: busybox, ports: ['${PORT}:80'], secrets: [token]}\n  \
         other: {image: busybox, ports: ['9000:80']}",
    );
    let from = sample("busybox");
    let create = format!(
        "skep bundle create stack.yml --from docker-archive:{}",
        from.display()
    );
    channel
        .sh(&format!(
            "{create} -o shop.1.skep; {create} -o till.1.skep; {create} -o shop.2.skep --base shop.1.skep --stack shop
             head -c 100000 shop.1.skep >shop.3.skep"
        ))
        .ok();
    channel.sites("release", "shop.1.skep").ok();
    channel
}

#[test]
fn a_refused_command_names_its_reason_and_changes_no_file() {
    let channel = with_two_sites();
    channel.web_bundle(4);
    channel
        .sh("cp shop.4.skep till.4.skep; printf 'name,PORT\nrome,80\nbonn,x\n' >new.csv")
        .ok();
    channel
        .sh("minisign -G -W -p other.pub -s other.key; head -c 40000 /dev/zero >large")
        .ok();
    let before = channel.sh(CHECKSUMS).ok().to_owned();
    for (command, rest, reason) in [
        ("init", "--url http://a", "roster.json exists"),
        ("add", "rome", "site rome: it has no value for PORT"),
        (
            "add",
            "rome --set PORT=80",
            "site rome: it has no secret token",
        ),
        (
            "add",
            "--from new.csv --secret token=token.txt",
            "site bonn",
        ),
        ("add", "BERLIN", "already"),
        ("add", "../up", "cannot name a site"),
        ("set", "berlin PORT=http", "site berlin"),
        ("set", "berlin PORT=9000", "9000"),
        ("set", "berlin --unset PORT", "no value for PORT"),
        ("set", "berlin --secret token=large", "bytes"),
        ("set", "berlin --window '61 * * * *'", "--window"),
        ("set", "berlin --poll 0s", "--poll"),
        ("set", "berlin CITY=$(seq -s, 20000)", "more than 65536"),
        ("set", "--all --url http://a:b/c@d", "percent-encode"),
        ("set", "bern PORT=80", "no site \"bern\""),
        ("set", "--all --url ftp://a", "--url"),
        ("release", "shop.2.skep", "is a delta"),
        ("release", "shop.3.skep", "shop.3.skep"),
        ("release", "till.4.skep", "these sites run shop"),
        ("release", "shop.4.skep --waves ring=test", "would be empty"),
        ("release", "shop.4.skep --waves 0%", "is no wave"),
        ("upgrade", "shop.4.skep", "not a release archive"),
        ("rollback", "", "no site has had an earlier release"),
        ("pin", "berlin --remove", "not pinned"),
        ("rekey", "other.key", "not the recovery key"),
    ] {
        channel.sites(command, rest).fails_with(reason);
        assert_eq!(channel.sh(CHECKSUMS).ok(), before, "{command} {rest}");
    }
}

#[test]
fn the_reports_of_many_sites_are_read_over_few_connections() {
    let channel = Channel::start();
    channel.sh("(echo name; seq -f shop-%g 200) >all.csv").ok();
    channel.sites("add", "--from all.csv").ok();
    // The server answers for the other half with its error page.
    channel
        .sh("mkdir -p srv/shops/reports; for n in $(seq 100); do echo x >srv/shops/reports/shop-$n; done")
        .ok();
    let count = |script: &str| channel.sh(script).ok().parse::<usize>().unwrap();
    let connections = || count("nstat -asz TcpPassiveOpens | awk '/^Tcp/ {print $2}'");
    let requests = || count("grep 'GET /shops/reports/' access.log | wc -l");
    let connections_before = connections();
    let requests_before = requests();
    channel.sites("step", "").ok();
    assert_eq!(requests() - requests_before, 200);
    let opened = connections() - connections_before;
    assert!((1..=50).contains(&opened), "{opened} connections");
}

#[test]
fn no_other_route_deploys_a_bundle_with_open_variables() {
    let channel = with_two_sites();
    let node = Node::start("one");
    node.skep(&["swarm", "init"]).ok();
    let bundle = channel.path("shop.1.skep");
    let reason = "leaves PORT to each site";
    node.skep(&["bundle", "deploy", &bundle.to_string_lossy()])
        .fails_with(reason);
    channel
        .sh("skep fleet init fleet --bundle shop.1.skep")
        .fails_with(reason);
    let socket = node.socket();
    let post = format!(
        "curl -s --unix-socket {} --data-binary @shop.1.skep http://skep/skep/v1/bundles/deploy",
        socket.display()
    );
    assert!(channel.sh(&post).ok().contains(reason));
    assert_eq!(node.skep(&["service", "ls", "-q"]).ok(), "");
}

#[test]
fn no_bundle_packs_the_keys_of_sites() {
    let channel = with_two_sites();
    for file in [
        "roster.json",
        "sites/berlin/founder/site.json",
        "recovery.key",
    ] {
        let stack =
            format!("{{services: {{a: {{image: a}}}}, configs: {{c: {{file: shops/{file}}}}}}}");
        channel.write("stack.yml", &stack);
        channel
            .sh("skep bundle create stack.yml -o a.skep")
            .fails_with("never packs");
    }
}
