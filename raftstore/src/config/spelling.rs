//! "Did you mean" suggestions for misspelled words.

/// Returns the Levenshtein distance between two words.
pub fn edits(from: &str, to: &str) -> usize {
    let to: Vec<char> = to.chars().collect();
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (index, letter) in from.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = index + 1;
        for (column, other) in to.iter().enumerate() {
            let replaced = diagonal + usize::from(letter != *other);
            diagonal = row[column + 1];
            row[column + 1] = replaced.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[to.len()]
}

/// Returns the closest of `words`, if `word` could be a typo of it.
pub fn nearest<'a>(word: &str, words: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let distances = words.into_iter().map(|known| (edits(word, known), known));
    let (distance, known) = distances.min_by_key(|(distance, _)| *distance)?;
    (distance <= edits_max(word)).then_some(known)
}

/// The largest distance that still counts as a typo.
pub fn edits_max(word: &str) -> usize {
    1 + word.len() / 3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_counts_letters() {
        let cases = [("", "abc", 3), ("abc", "abc", 0), ("adr", "addr", 1), ("flaw", "lawn", 2)];
        for (from, to, count) in cases {
            assert_eq!(edits(from, to), count, "{from} to {to}");
            assert_eq!(edits(to, from), count, "{to} to {from}");
        }
    }

    #[test]
    fn only_a_slip_is_put_right() {
        let words = ["store-limit", "leader-schedule-limit"];
        assert_eq!(nearest("store-limits", words), Some("store-limit"));
        assert_eq!(nearest("moon-phase", words), None);
    }
}
