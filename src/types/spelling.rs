//! Suggests the intended name for a misspelled one.

/// Returns the candidate that `name` most likely misspells, ignoring case.
pub fn closest_name<'a>(
    name: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let edits_max = (name.len() / 3).min(2);
    let edits =
        |other: &str| strsim::osa_distance(&name.to_ascii_lowercase(), &other.to_ascii_lowercase());
    candidates
        .into_iter()
        // Also bounds the work for a very long name.
        .filter(|candidate| candidate.len().abs_diff(name.len()) <= edits_max)
        .map(|candidate| (edits(candidate), candidate))
        .min()
        .and_then(|(edits, candidate)| (edits <= edits_max).then_some(candidate))
}
