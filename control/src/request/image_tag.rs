//! Records the latest load of an image tag. The oldest record makes room for a new one, so a swarm
//! that gets a new tag with each release never reaches the quota.

use super::*;

/// Number of tags that a swarm remembers.
const TAGS_MAX: usize = 512;
/// Maximum size of a tag and its digest, in bytes: Docker allows 255, 128 and 71.
const TAG_BYTES_MAX: usize = 512;

pub(super) fn evaluate(state: &State, tag: String, load: &ImageTag) -> Outcome {
    if tag.len() + load.digest.len() > TAG_BYTES_MAX {
        return Err(ApiError::invalid(format!(
            "an image's name and digest may have at most {TAG_BYTES_MAX} bytes"
        )));
    }
    let mut changes = Vec::from_iter(state.put_record(&tag, load)?);
    let others = state.records::<ImageTag>().map(|(id, _)| id);
    let others: Vec<&str> = others.filter(|id| *id != tag).collect();
    if others.len() >= TAGS_MAX {
        let oldest = others
            .iter()
            .min_by_key(|id| state.record_version::<ImageTag>(id));
        changes.extend(oldest.and_then(|id| state.remove_record::<ImageTag>(id)));
    }
    let reply = RequestReply::Stored(tag);
    Ok(Accepted { changes, reply })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_load_wins_and_the_oldest_tag_makes_room() {
        let mut state = State::default();
        let name = |number: usize| format!("{number:0>500}");
        let mut load = |number: usize, digest: &str| {
            let load = ImageTag::new(digest.into(), "n".repeat(25).into());
            let changes = evaluate(&state, name(number), &load).unwrap().changes;
            let count = changes.len();
            state.apply(state.version() + 1, WallTime(1), changes);
            count
        };
        (0..TAGS_MAX).for_each(|number| assert_eq!(load(number, "old"), 1));
        assert_eq!(
            [load(0, "new"), load(0, "new"), load(TAGS_MAX, "new")],
            [1, 0, 2]
        );
        assert_eq!(state.record::<ImageTag>(&name(0)).unwrap().digest, "new");
        assert_eq!(state.record::<ImageTag>(&name(1)), None);
        assert!(evaluate(&state, name(0).repeat(2), &ImageTag::default()).is_err());
    }
}
