//! Records when each image was last used and by which user (such as a service), to decide the
//! eviction order when the disk fills up. The history is written only along with other changes to
//! the store's metadata. Losing recent entries is harmless, because containers pin the images that
//! they use.

use crate::oci::digest::Digest;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Number of images remembered per user: the current and the previous one.
const IMAGES_PER_USER: usize = 2;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UsageHistory {
    /// Counts uses. Serves as a logical clock, because a node's time may be wrong.
    count: u64,
    /// Maps each image ID to the `count` of its last use.
    last: BTreeMap<Digest, u64>,
    /// Each user's images, the current one first.
    users: BTreeMap<String, Vec<Digest>>,
}

/// Always equal, so that a change to the history alone does not cause a table write.
impl PartialEq for UsageHistory {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for UsageHistory {}

impl UsageHistory {
    /// Records a use of `image`. If `user` is empty, only the order of use is updated.
    pub(crate) fn record_use(&mut self, image: Digest, user: &str) {
        self.count += 1;
        self.last.insert(image, self.count);
        if user.is_empty() {
            return;
        }
        let images = self.users.entry(user.to_owned()).or_default();
        images.retain(|other| *other != image);
        images.insert(0, image);
        images.truncate(IMAGES_PER_USER);
    }

    pub(crate) fn last_use(&self, image: &Digest) -> u64 {
        self.last.get(image).copied().unwrap_or(0)
    }

    /// Returns the current and previous images of `users`, and those of all other users.
    pub(crate) fn images_of(&self, users: &BTreeSet<String>) -> [BTreeSet<Digest>; 2] {
        let images = |is_among: bool| {
            let matching = self.users.iter();
            let matching = matching.filter(move |(user, _)| users.contains(*user) == is_among);
            matching.flat_map(|(_, images)| images.iter().copied())
        };
        [images(true).collect(), images(false).collect()]
    }

    /// Drops the users that are not among `users`, except one for each image. Otherwise each
    /// removed service would stay for as long as its image.
    pub(crate) fn thin_out(&mut self, users: &BTreeSet<String>) {
        let mut seen = BTreeSet::new();
        self.users.retain(|user, images| {
            users.contains(user) || images.iter().filter(|it| seen.insert(**it)).count() > 0
        });
    }

    /// Drops the entries of images not in `images`, and users that have no images left.
    pub(crate) fn retain(&mut self, images: &BTreeSet<Digest>) {
        self.last.retain(|image, _| images.contains(image));
        self.users.retain(|_, used| {
            used.retain(|image| images.contains(image));
            !used.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_services_leave_one_entry_for_their_image() {
        let mut history = UsageHistory::default();
        let image = Digest::of(b"a");
        (0..100).for_each(|n| history.record_use(image, &n.to_string()));
        history.thin_out(&["7".to_owned()].into());
        assert_eq!(history.users.keys().collect::<Vec<_>>(), ["0", "7"]);
    }

    #[test]
    fn remembers_the_current_and_previous_image_of_each_user() {
        let [a, b, c] = [b"a", b"b", b"c"].map(|text| Digest::of(text));
        let mut history = UsageHistory::default();
        for image in [a, b, b, c, c] {
            history.record_use(image, "web");
        }
        history.record_use(a, "");
        let web = BTreeSet::from(["web".to_owned()]);
        assert_eq!(history.images_of(&web), [[b, c].into(), BTreeSet::new()]);
        assert!(
            history.last_use(&b) < history.last_use(&c)
                && history.last_use(&c) < history.last_use(&a)
        );
        history.retain(&[a].into());
        assert_eq!(history.images_of(&web), [const { BTreeSet::new() }; 2]);
        assert_eq!((history.last_use(&b), history.count), (0, 6));
    }
}
