//! `GET /containers/{id}/top`: lists the container's processes in `ps` format.
//!
//! Docker runs the host's `ps` and keeps the container's lines. A node may not have `ps`, so the
//! default format is built from /proc. Other formats run the host's `ps`.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::time;
use skep_backend::Containers;
use skep_base::error::{Error, Result};
use skep_types::container::ProcessTable;
use std::collections::BTreeSet;
use std::process::Command;

/// Clock ticks per second in /proc, fixed by the kernel ABI.
const TICKS_PER_SECOND: u64 = 100;

pub(super) async fn top<B: Containers>(call: Call<B>) -> Result<Reply> {
    let args = match call.query.text("ps_args") {
        "" => "-ef".to_owned(),
        args => args.to_owned(),
    };
    let pids: BTreeSet<u32> = call
        .node
        .container_pids(call.param("id"))
        .await?
        .into_iter()
        .collect();
    let table = skep_base::threads::unblock(move || match args.as_str() {
        "-ef" => Ok(from_proc(&pids)),
        _ => from_ps(&args, &pids),
    })
    .await?;
    Ok(response::json(&table))
}

fn from_ps(args: &str, pids: &BTreeSet<u32>) -> Result<ProcessTable> {
    let argv: Vec<&str> = args.split_whitespace().collect();
    let output = Command::new("ps").args(&argv).output().map_err(|e| {
        Error::invalid(format!(
            "ps: {e}: without ps on this node only the default `-ef` works"
        ))
    })?;
    if !output.status.success() {
        // Keep only the first line; the rest is usage text.
        let stderr = String::from_utf8_lossy(&output.stderr);
        let reason = stderr.trim().lines().next().unwrap_or("it failed");
        return Err(Error::internal(format!("ps: {reason}")));
    }
    parse_ps(&String::from_utf8_lossy(&output.stdout), pids)
}

/// Parses `ps` output and keeps the rows of `pids`. The last column takes the rest of the line.
fn parse_ps(output: &str, pids: &BTreeSet<u32>) -> Result<ProcessTable> {
    let mut lines = output.lines();
    let titles: Vec<String> = lines
        .next()
        .unwrap_or("")
        .split_whitespace()
        .map(str::to_owned)
        .collect();
    let pid_column = titles
        .iter()
        .position(|title| title == "PID")
        .ok_or_else(|| Error::internal("Couldn't find PID field in ps output"))?;
    let mut rows = Vec::new();
    for line in lines {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let pid = fields.get(pid_column).and_then(|pid| pid.parse().ok());
        if !pid.is_some_and(|pid| pids.contains(&pid)) {
            continue;
        }
        let last = titles.len().saturating_sub(1);
        let mut cells: Vec<String> = fields.iter().take(last).map(|s| s.to_string()).collect();
        cells.push(fields.get(last..).unwrap_or_default().join(" "));
        rows.push(cells);
    }
    Ok(ProcessTable {
        processes: rows,
        titles,
    })
}

fn from_proc(pids: &BTreeSet<u32>) -> ProcessTable {
    let titles = ["UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"];
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let boot_time = std::fs::read_to_string("/proc/stat").ok().and_then(|stat| {
        stat.lines()
            .find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok())
    });
    // Skip processes that have exited in the meantime.
    let rows = pids
        .iter()
        .filter_map(|pid| process_row(*pid, &passwd, boot_time.unwrap_or(0)));
    ProcessTable {
        titles: titles.map(str::to_owned).to_vec(),
        processes: rows.collect(),
    }
}

fn process_row(pid: u32, passwd: &str, boot_time: i64) -> Option<Vec<String>> {
    let read = |file: &str| std::fs::read(format!("/proc/{pid}/{file}")).ok();
    let stat = String::from_utf8_lossy(&read("stat")?).into_owned();
    let status = String::from_utf8_lossy(&read("status")?).into_owned();
    let argv: Vec<String> = read("cmdline")?
        .split(|byte| *byte == 0)
        .filter(|arg| !arg.is_empty())
        .map(|arg| String::from_utf8_lossy(arg).into_owned())
        .collect();
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    let fields: Vec<&str> = fields.split_whitespace().collect();
    let number = |index: usize| -> Option<u64> { fields.get(index)?.parse().ok() };
    let parent = fields.get(1)?;
    let terminal = fields.get(4)?.parse::<i64>().ok()?;
    let user_ticks = number(11)?;
    let kernel_ticks = number(12)?;
    let start = number(19)?;
    let uid = status
        .lines()
        .find_map(|l| l.strip_prefix("Uid:")?.split_whitespace().next())?;
    let started = boot_time + (start / TICKS_PER_SECOND) as i64;
    let seconds = (user_ticks + kernel_ticks) / TICKS_PER_SECOND;
    let age = (time::now().seconds() - started).max(1) as u64;
    let command = if argv.is_empty() {
        format!("[{name}]")
    } else {
        argv.join(" ")
    };
    Some(vec![
        user_name(uid, passwd),
        pid.to_string(),
        (*parent).to_owned(),
        (seconds * 100 / age).min(99).to_string(),
        format_clock(started),
        terminal_name(terminal),
        format!(
            "{:02}:{:02}:{:02}",
            seconds / 3600,
            seconds / 60 % 60,
            seconds % 60
        ),
        command,
    ])
}

fn user_name(uid: &str, passwd: &str) -> String {
    let named = passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)? == uid).then(|| name.to_owned())
    });
    named.unwrap_or_else(|| uid.to_owned())
}

/// Formats `HH:MM` in UTC, because nodes rarely have a meaningful time zone.
fn format_clock(seconds: i64) -> String {
    format!(
        "{:02}:{:02}",
        seconds.rem_euclid(86_400) / 3600,
        seconds.rem_euclid(3600) / 60
    )
}

/// Names a terminal by its device number from /proc. Unix98 ptys have majors 136 to 143.
fn terminal_name(device: i64) -> String {
    let major = (device >> 8) & 0xfff;
    let minor = (device & 0xff) | ((device >> 12) & 0xfff00);
    match major {
        136..=143 => format!("pts/{}", (major - 136) * 256 + minor),
        4 => format!("tty{minor}"),
        _ => "?".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_ps_output_by_pid() {
        let output = "  PID CMD\n   12 sh -c  sleep 1\n   13 sleep 1\n";
        let table = parse_ps(output, &BTreeSet::from([12])).unwrap();
        assert_eq!(table.titles, ["PID", "CMD"]);
        assert_eq!(table.processes, [["12", "sh -c sleep 1"]]);
        assert!(parse_ps("USER CMD\n", &BTreeSet::new()).is_err());
    }

    #[test]
    fn this_process_is_found_in_proc() {
        let me = std::process::id();
        let table = from_proc(&BTreeSet::from([me, u32::MAX]));
        assert_eq!(table.processes.len(), 1);
        assert_eq!(table.processes[0][1], me.to_string());
        assert_eq!(table.processes[0].len(), table.titles.len());
    }

    #[test]
    fn terminals() {
        assert_eq!(terminal_name(0), "?");
        assert_eq!(terminal_name(136 << 8 | 3), "pts/3");
    }
}
