//! Divides an OS release among the sites. In a release for sites, `network/SITE` has the profiles of
//! one site, and `network/SITE/BOARD` those of one of its boards.
//!
//! Invariant: no site's order has the profile of another site.

use super::*;
use skep_model::os::{OsRelease, Profile};

impl Roster {
    /// Stores a release under the key `target`, and gives each site its own profiles.
    ///
    /// # Errors
    /// A profile is for a site that does not exist.
    pub fn add_os_release(&mut self, target: &str, mut release: OsRelease) -> Result<(), String> {
        for member in self.sites.values_mut() {
            member.profiles.remove(target);
        }
        let is_own = |profile: &mut Profile| !profile.board.is_empty();
        for profile in release.profiles.extract_if(.., is_own) {
            let (site, board) = profile
                .board
                .split_once('/')
                .unwrap_or((&profile.board, ""));
            let member = self.sites.get_mut(site).ok_or_else(|| {
                format!("network/{site} is for a site that does not exist: \"skep sites ls\" shows the names")
            })?;
            member
                .profiles
                .entry(target.to_owned())
                .or_default()
                .push(Profile {
                    board: board.to_owned(),
                    ..profile.clone()
                });
        }
        self.os_releases.insert(target.to_owned(), release);
        Ok(())
    }

    /// Returns the release `target` as one site gets it.
    pub fn os_release_at(&self, member: &Member, target: &str) -> Option<OsRelease> {
        let mut release = self.os_releases.get(target)?.clone();
        for own in member.profiles.get(target).into_iter().flatten() {
            release
                .profiles
                .retain(|other| other.name != own.name || other.board != own.board);
            release.profiles.push(own.clone());
        }
        Some(release)
    }

    /// Returns the sites that have not begun an OS release with a part that `target` lacks. A site
    /// takes only its newest order, so they would never get that part.
    pub fn sites_that_would_miss(&self, target: &str) -> Vec<&str> {
        let would_miss = |member: &Member| {
            let parts = |key: &str| self.os_release_at(member, key).unwrap_or_default().parts();
            let is_pending = !member.is_pinned && !member.has_begun(Kind::Os);
            let job = member.os.as_ref().filter(|_| is_pending);
            job.is_some_and(|job| !parts(&job.target).is_subset(&parts(target)))
        };
        let sites = self.sites.iter().filter(|(_, member)| would_miss(member));
        sites.map(|(name, _)| name.as_str()).collect()
    }

    pub(super) fn os_job(&self, member: &Member) -> Option<OsJob> {
        let assignment = member.os.as_ref()?;
        let release = self.os_release_at(member, &assignment.target)?;
        let job = assignment.job(&release.name);
        Some(OsJob { job, release })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_gets_the_common_profiles_and_its_own() {
        let mut roster = Roster::default();
        for name in ["berlin", "paris"] {
            roster.add(name, name.to_owned(), Settings::default());
        }
        let profile = |board: &str, text: &str| Profile {
            board: board.to_owned(),
            name: "wifi".to_owned(),
            text: text.to_owned(),
        };
        let mut release = OsRelease {
            profiles: vec![
                profile("", "all"),
                profile("berlin", "site"),
                profile("berlin/till", "board"),
            ],
            ..OsRelease::default()
        };
        roster.add_os_release("os", release.clone()).unwrap();
        let plan = RolloutPlan {
            kind: Kind::Os,
            target: "os".to_owned(),
            ..RolloutPlan::default()
        };
        roster.start(plan, 1).unwrap();
        roster.settle(1).unwrap();
        let texts = |site: &str, board: &str| {
            let order = roster.order(&roster.sites[site]);
            let profiles = order.os.unwrap().release.for_board(board).profiles;
            profiles
                .into_iter()
                .map(|profile| profile.text)
                .collect::<Vec<_>>()
        };
        assert_eq!(texts("paris", "till"), ["all"]);
        assert_eq!(texts("berlin", "door"), ["site"]);
        assert_eq!(texts("berlin", "till"), ["board"]);

        assert!(roster.sites_that_would_miss("os").is_empty());
        roster
            .add_os_release("no profiles", OsRelease::default())
            .unwrap();
        assert_eq!(
            roster.sites_that_would_miss("no profiles"),
            ["berlin", "paris"]
        );

        release.profiles.push(profile("rome", "lost"));
        assert!(
            roster
                .add_os_release("os", release)
                .unwrap_err()
                .contains("network/rome")
        );
    }
}
