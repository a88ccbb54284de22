//! Suggests the intended spelling of a mistyped name.

/// Returns the candidate that differs least from `word`, if that candidate is similar enough to be what the user meant.
/// Case is ignored.
pub fn closest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_lowercase();
    // Allow only one edit for a short word, because two edits turn most short words into unrelated words.
    let edits_max = if word.len() <= 4 { 1 } else { 2 };
    let of_similar_length =
        candidates.into_iter().filter(|candidate| candidate.len().abs_diff(word.len()) <= edits_max);
    of_similar_length
        .map(|candidate| (strsim::osa_distance(&word, &candidate.to_lowercase()), candidate))
        .filter(|(edits, _)| *edits <= edits_max)
        .min()
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_similar_word_is_suggested() {
        let suggest = |word| closest(word, ["datacenter", "members", "port", "ports", "kv"]);
        assert_eq!(suggest("datacentre"), Some("datacenter"));
        assert_eq!(suggest("Membrs"), Some("members"));
        assert_eq!(suggest("prot"), Some("port"));
        assert_eq!(suggest("nope"), None);
        assert_eq!(suggest(""), None);
    }
}
