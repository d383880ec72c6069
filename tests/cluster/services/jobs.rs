//! Tests replicated and global jobs.

use skep_tests::{Cluster, until};

const COMPLETE_TASKS_FLAGS: [&str; 4] = [
    "--format",
    "{{.CurrentState}}",
    "--filter",
    "desired-state=complete",
];

#[test]
fn jobs_complete_rerun_and_retry_failed_tasks() {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    let create = |args: &str| {
        let args = args.split_whitespace();
        let args: Vec<&str> = ["service", "create"].into_iter().chain(args).collect();
        cluster[1].docker(&args)
    };
    // The client waits for the job and reports its completion.
    let five = "--name five --mode replicated-job --replicas 5 --max-concurrent 2 busybox true";
    let output = create(five).ok().to_owned();
    assert!(output.contains("job complete"), "{output}");
    let list = ["service", "ls", "--format", "{{.Mode}} {{.Replicas}}"];
    let listed = cluster[1].docker(&list);
    assert_eq!(listed.ok().trim(), "replicated job 0/2 (5/5 completed)");
    let own = cluster[1].skep(&list);
    assert_eq!(own.ok(), listed.ok());

    // The task fails on its first run on each node, and leaves a marker in the volume.
    let each = "service create -d --name each --mode global-job --restart-delay 100ms \
        --mount source=once,target=/v busybox sh -c";
    let each: Vec<&str> = each.split_whitespace().collect();
    let script = "test -e /v/x || { : >/v/x; exit 7; }";
    cluster[1].docker(&[&each[..], &[script]].concat()).ok();
    let complete = |service: &str| {
        let tasks =
            cluster[0].docker(&[&["service", "ps", service], &COMPLETE_TASKS_FLAGS[..]].concat());
        let lines = tasks.lines();
        lines
            .iter()
            .filter(|line| line.starts_with("Complete"))
            .count()
    };
    until("the job completes on both nodes", || {
        (complete("each") == 2).then_some(())
    });
    let again = ["service", "update", "--force", "-d", "each"];
    cluster[0].docker(&again).ok();
    let run = [
        "service",
        "inspect",
        "--format",
        "{{.JobStatus.JobIteration.Index}}",
        "each",
    ];
    assert_eq!(cluster[0].docker(&run).ok().trim(), "1");
    until("they run once more", || {
        (complete("each") == 2).then_some(())
    });
    let config = ["service", "update", "-d", "--update-delay", "1s", "each"];
    cluster[0]
        .docker(&config)
        .fails_with("Jobs may not have an update config");
}
