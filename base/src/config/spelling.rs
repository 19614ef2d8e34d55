//! "Did you mean" suggestions for misspelled words.

pub use strsim::levenshtein as edits;

/// Returns the closest of `words`, if `word` could be a typo of it.
pub fn nearest<'a>(word: &str, words: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let distances = words.into_iter().map(|candidate| (edits(word, candidate), candidate));
    let (distance, candidate) = distances.min_by_key(|(distance, _)| *distance)?;
    // A typo is one edit, plus one more for every three bytes of the word.
    (distance <= 1 + word.len() / 3).then_some(candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_is_suggested_only_for_a_small_typo() {
        let words = ["store-limit", "leader-schedule-limit"];
        assert_eq!(nearest("store-limits", words), Some("store-limit"));
        assert_eq!(nearest("moon-phase", words), None);
    }
}
