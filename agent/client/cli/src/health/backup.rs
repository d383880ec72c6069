//! Reports the age of the swarm's last backup, and the data that it lacks.

use super::findings::{Findings, Severity};
use skep_client::Client;
use skep_control::health::BACKUP_AGE_SECONDS_MAX as AGE_SECONDS_MAX;
use skep_types::backup::BackupAge;
use skep_types::condition::Kind;

pub(super) fn check(findings: &mut Findings, client: &Client) {
    if findings.has_any(Kind::BackupOverdue) {
        return;
    }
    match client.backup_age() {
        Ok(age) => report(findings, &age),
        // Docker lacks the route (404), and a restricted worker is denied it (403).
        Err(error) if error.is_unsupported() => {}
        Err(error) => {
            let text = format!("not checked: {error}");
            findings.add(Severity::Warning, "backup", &text);
        }
    }
}

fn report(findings: &mut Findings, age: &BackupAge) {
    let ago = |seconds| skep_units::human_duration(seconds).to_lowercase() + " ago";
    let mut text = match (age.seconds, age.volumes_seconds) {
        (None, _) => "none is recorded".to_owned(),
        (Some(last), None) => format!("the last was {}, without volumes", ago(last)),
        (Some(last), Some(volumes)) if last == volumes => {
            format!("the last was {}, with volumes", ago(last))
        }
        (Some(last), Some(volumes)) => format!(
            "the last was {}, and the last with volumes {}",
            ago(last),
            ago(volumes)
        ),
    };
    let is_old = |seconds: i64| seconds > AGE_SECONDS_MAX;
    let lacks_volumes = age.needs_volumes && age.volumes_seconds.is_none_or(is_old);
    let is_due = lacks_volumes || !age.unsaved.is_empty() || age.seconds.is_some_and(is_old);
    if !age.unsaved.is_empty() {
        let names = super::first_items(age.unsaved.iter().cloned().collect());
        text += &format!(": no backup has {names}");
    } else if lacks_volumes {
        text += ": services keep data in volumes";
    }
    if is_due || age.seconds.is_none() {
        text += if age.is_scheduled {
            ": run `skep backup schedule --now`"
        } else {
            ": run `skep backup schedule DEST` or `skep backup create`"
        };
    }
    let severity = if is_due {
        Severity::Warning
    } else {
        Severity::Pass
    };
    findings.add(severity, "backup", &text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fleet_with_a_schedule_is_not_told_to_set_one() {
        let mut findings = Findings::default();
        report(
            &mut findings,
            &BackupAge {
                is_scheduled: true,
                ..BackupAge::default()
            },
        );
        assert!(
            findings.rows().contains("schedule --now"),
            "{}",
            findings.rows()
        );
    }

    #[test]
    fn an_old_backup_and_volumes_without_one_are_warnings() {
        let old = Some(AGE_SECONDS_MAX + 1);
        for (seconds, volumes_seconds, needs_volumes, start) in [
            (None, None, false, "ok\tbackup\tnone is"),
            (None, None, true, "warning\tbackup\tnone is"),
            (Some(7_200), None, false, "ok\tbackup\tthe last was 2 hours"),
            (Some(5), Some(5), true, "ok"),
            (Some(5), old, true, "warning"),
            (old, None, false, "warning"),
        ] {
            let mut findings = Findings::default();
            let age = BackupAge {
                seconds,
                volumes_seconds,
                needs_volumes,
                ..BackupAge::default()
            };
            report(&mut findings, &age);
            assert!(findings.rows().starts_with(start), "{}", findings.rows());
        }
    }
}
