//! `backup schedule`.

use crate::args::command::{Arity, Command, Invocation};
use crate::args::flags::Flags;
use crate::opts;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::notices;
use skep_console::text::printable;
use skep_console::time::Timestamp;
use skep_data::nightly::schedule;
use skep_model::nightly::{Night, Settings, is_url};
use skep_types::nightly::ScheduleChange;

pub(super) const COMMANDS: &[Command] = &[Command::new(
    &["backup schedule"],
    "[OPTIONS] [DEST]",
    "Back the fleet up every night, to a directory on a board's disk ([BOARD:]/PATH) or to a URL",
    Arity::AtMost(1),
    &["\
. at string Time of day, as HH:MM in UTC (default 03:30)
. keep string Backups to keep, as last=N,daily=N,weekly=N,monthly=N,yearly=N (default last=7,daily=7,weekly=4,monthly=3)
. max-pause duration Longest pause of the containers that write to a volume (default 2m)
. accept bool End the condition about the risks that the nights have found
. now bool Make a backup at once, and resume a schedule that came out of a backup
. off bool End the nightly backup, and keep the backups
. passphrase-file string Read the passphrase from this file, not from standard input"],
    run,
)];

fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let settings = settings(flags)?;
    let destination = inv.operands.first();
    if flags.bool("off") {
        if destination.is_some()
            || flags.bool("now")
            || flags.bool("accept")
            || !settings.is_default()
        {
            return Err(Exit::failure(
                "--off takes neither a destination nor another option",
            ));
        }
        return exit::print_line(&match schedule::end(&inv.client)? {
            Some(location) => format!("The nightly backup is off. The backups at {location} stay."),
            None => "The fleet has no nightly backup.".to_owned(),
        });
    }
    if destination.is_none() && flags.changed("passphrase-file") {
        return Err(Exit::failure(
            "--passphrase-file needs the destination: run `skep backup schedule DEST`",
        ));
    }
    if flags.bool("accept") {
        schedule::change(&inv.client, &ScheduleChange::Accept)?;
    }
    if let Some(destination) = destination {
        return set(inv, destination, settings);
    }
    if !settings.is_default() {
        schedule::change(&inv.client, &ScheduleChange::Adjust(settings))?;
    }
    if !flags.bool("now") {
        return show(inv);
    }
    let (location, night) = schedule::back_up_now(&inv.client)?;
    conclude(&location, night)
}

fn settings(flags: &Flags) -> CliResult<Settings> {
    let given = |name| flags.changed(name).then(|| flags.str(name));
    Ok(Settings {
        minute_of_day: given("at").map(parse_time_of_day).transpose()?,
        keep: given("keep")
            .map(str::parse)
            .transpose()
            .map_err(|reason| format!("--keep: {reason}"))?,
        max_pause_ms: opts::backup::max_pause_ms(flags)?,
    })
}

fn parse_time_of_day(text: &str) -> CliResult<u16> {
    let minute_of_day = || {
        let (hour, minute) = text
            .split_once(':')
            .filter(|(_, minute)| minute.len() == 2)?;
        let hour: u16 = hour.parse().ok().filter(|hour| *hour < 24)?;
        Some(hour * 60 + minute.parse::<u16>().ok().filter(|minute| *minute < 60)?)
    };
    Ok(minute_of_day()
        .ok_or_else(|| format!("invalid --at {text:?}: write HH:MM, from 00:00 to 23:59"))?)
}

fn describe_time(settings: Settings) -> String {
    let minute = settings.minute_of_day();
    format!("every night at {:02}:{:02} UTC", minute / 60, minute % 60)
}

fn describe_retention(settings: Settings) -> String {
    format!(
        "{}, and the last backup of any data that newer ones lack",
        settings.keep()
    )
}

fn set(inv: &Invocation, destination: &str, settings: Settings) -> CliResult {
    let passphrase = opts::passphrase::source(&inv.flags);
    let (location, night) = schedule::set(&inv.client, destination, settings, &passphrase)?;
    let settings = schedule::show(&inv.client)?.settings.unwrap_or_default();
    let concluded = conclude(&location, night);
    let (keep, operand) = match location.split_once(':') {
        // The advice leaves out the board's hostname, because a new card may have another one.
        Some((_, path)) if !is_url(&location) => ("", path.to_owned()),
        _ if destination.contains('@') => (
            ", with its credentials",
            location.replacen("://", "://USER:PASSWORD@", 1),
        ),
        _ => ("", location.clone()),
    };
    exit::print_line(&format!(
        "The fleet backs up {}, or as soon as it is on again.\n\
         It keeps {}.\n\n\
         Keep these away from the boards, because nothing brings the backups back without them:\n  \
         the passphrase\n  \
         the destination {location}{keep}\n\
         On a new card, run `skep backup restore {operand}`.",
        describe_time(settings),
        describe_retention(settings)
    ))?;
    concluded
}

fn conclude(location: &str, night: Night) -> CliResult {
    match night.failure {
        Some(failure) => Err(format!("the backup to {location} has failed: {failure}").into()),
        None => exit::print_line(&format!(
            "Backup {location}#{} is written and read back.",
            night.stored.unwrap_or_default()
        )),
    }
}

fn show(inv: &Invocation) -> CliResult {
    let status = schedule::show(&inv.client)?;
    let Some(location) = status.location else {
        return exit::print_line(
            "The fleet has no nightly backup: `skep backup schedule DEST` sets one.",
        );
    };
    let time = Timestamp::from(status.current_at).local_rfc3339();
    let state = match status.last {
        _ if status.is_waiting => {
            "paused, because it came out of a backup: `skep backup schedule --now` resumes it"
                .to_owned()
        }
        None => "the first backup is under way".to_owned(),
        Some(Night {
            failure: Some(failure),
            output,
            ..
        }) => {
            output.lines().for_each(notices::note);
            format!("no complete backup since {time}, and the last attempt has failed: {failure}")
        }
        Some(Night {
            stored: Some(name), ..
        }) => format!("backup {name} of {time} is complete"),
        Some(night) => {
            night.output.lines().for_each(notices::note);
            format!("this card has got the data of the site's last backup at {time}")
        }
    };
    let settings = status.settings.unwrap_or_default();
    exit::print_line(&format!(
        "Destination:  {}\nTime:         {}\nKeeps:        {}\nPause:        at most {:?}\nState:        {}",
        printable(&location),
        describe_time(settings),
        describe_retention(settings),
        std::time::Duration::from_millis(settings.max_pause_ms().into()),
        printable(&state)
    ))?;
    let mut risks = status.risks.iter();
    risks.try_for_each(|risk| {
        exit::print_line(&format!("Risk:         {}", printable(&risk.summary)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_day_has_its_minutes() {
        assert_eq!(parse_time_of_day("4:05").ok(), Some(245));
        assert_eq!(parse_time_of_day("23:59").ok(), Some(1_439));
        for text in [
            "", "4", "4:5", "24:00", "3:60", "-1:00", "3:30pm", "3:30:00",
        ] {
            assert!(parse_time_of_day(text).is_err(), "{text}");
        }
    }
}
