//! Finds a site's jobs and commands in its order, its progress and its report.

use super::site::*;

impl Site {
    pub fn job(&self, kind: Kind) -> Option<&Job> {
        match kind {
            Kind::Release => Some(&self.order.deployment.as_ref()?.job),
            Kind::Upgrade => Some(&self.order.upgrade.as_ref()?.job),
            Kind::Os => Some(&self.order.os.as_ref()?.job),
        }
    }

    /// Returns the digests of the files that a job may still need. The leader removes all others.
    pub fn useful_blobs(&self) -> Vec<&str> {
        let is_open = |kind, job: &Job| {
            let trial = self.progress.trial(kind);
            trial.job != job.id || !matches!(trial.stage, Stage::Done | Stage::Failed)
        };
        let mut digests = Vec::new();
        if let Some(deployment) = &self.order.deployment
            && is_open(Kind::Release, &deployment.job)
        {
            digests.push(deployment.bundle.digest.as_str());
            digests.extend(deployment.deltas.iter().map(|delta| &*delta.blob.digest));
        }
        if let Some(upgrade) = &self.order.upgrade
            && is_open(Kind::Upgrade, &upgrade.job)
        {
            digests.extend(upgrade.spec.archives.iter().map(|archive| &*archive.digest));
        }
        if let Some(os) = &self.order.os
            && is_open(Kind::Os, &os.job)
        {
            digests.extend(os.release.packages.iter().map(|archive| &*archive.digest));
        }
        digests
    }

    /// Returns the first command for `swarm` that has not begun.
    pub fn next_command(&self, swarm: &str) -> Option<&Command> {
        let last = self.commands.last().map_or(0, |result| result.id);
        let mut commands = self.order.commands.iter();
        commands.find(|command| command.id > last && command.swarm == swarm)
    }
}

impl Progress {
    pub fn trial(&self, kind: Kind) -> &Trial {
        match kind {
            Kind::Release => &self.deployment,
            Kind::Upgrade => &self.upgrade,
            Kind::Os => &self.os,
        }
    }
}

impl Report {
    /// A newer report of the same site has a higher rank.
    pub fn rank(&self) -> [u64; 3] {
        [self.serial, self.term, self.sequence]
    }

    pub fn job(&self, kind: Kind) -> &JobStatus {
        match kind {
            Kind::Release => &self.deployment,
            Kind::Upgrade => &self.upgrade,
            Kind::Os => &self.os,
        }
    }

    /// A version before 0.4.0 names no swarm.
    pub fn is_of_other_swarm(&self, other: &Self) -> bool {
        self.swarm != other.swarm && !self.swarm.is_empty() && !other.swarm.is_empty()
    }
}
