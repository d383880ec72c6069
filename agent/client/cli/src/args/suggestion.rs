//! Suggests a command or flag in place of a mistyped one.

/// Returns a line that suggests the most similar of `candidates`, or an empty string.
pub(crate) fn suggestion<'a>(
    word: &str,
    prefix: &str,
    candidates: impl Iterator<Item = &'a str>,
) -> String {
    let distance = |name: &str| {
        if word.len() > 2 && name.starts_with(word) {
            1
        } else {
            strsim::damerau_levenshtein(&word.to_lowercase(), name)
        }
    };
    // At equal distance `--env-add` is suggested before `--env-rm`, which is the less likely intent.
    let nearest = candidates
        .map(|name| (distance(name), name.ends_with("-rm"), name.len(), name))
        .min();
    let near = nearest.filter(|(distance, ..)| *distance <= (word.len() / 3).clamp(1, 2));
    near.map(|(.., name)| format!("Did you mean '{prefix}{name}'?\n"))
        .unwrap_or_default()
}
