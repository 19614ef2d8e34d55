//! The entries of the lists of names in `[security]`: exact names and patterns. `config` validates them, and `roles`
//! matches certificates against them.

/// One entry of a list of names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pattern<'a> {
    /// An entry without `*`.
    Exact(&'a str),
    /// `*.example.com` or `db-*.example.com`. The `*` stands for the rest of the first label.
    Host { label_prefix: &'a str, domain: &'a str },
    /// `spiffe://example.com/db/*`. The `*` stands for one or more path segments. The prefix ends with a slash.
    Uri { prefix: &'a str },
}

impl<'a> Pattern<'a> {
    /// Parses an entry. Returns `None` if it has a `*` but is neither a host pattern nor a URI pattern.
    pub(crate) fn parse(entry: &'a str) -> Option<Pattern<'a>> {
        let Some((before, after)) = entry.split_once('*') else {
            return Some(Pattern::Exact(entry));
        };
        if let Some((_scheme, rest)) = before.split_once("://") {
            let is_valid = after.is_empty() && rest.ends_with('/') && !rest.starts_with('/');
            return is_valid.then_some(Pattern::Uri { prefix: before });
        }

        let domain = after.strip_prefix('.')?;
        let is_valid = (before.is_empty() || is_label(before)) && domain.split('.').all(is_label);
        is_valid.then_some(Pattern::Host { label_prefix: before, domain })
    }

    /// Whether `name` matches this entry. Only host patterns ignore case.
    pub(crate) fn matches(self, name: &str) -> bool {
        match self {
            Pattern::Exact(exact) => name == exact,
            Pattern::Host { label_prefix, domain } => {
                let Some((label, rest)) = name.split_once('.') else { return false };
                // The check of the label keeps out mail addresses and URIs that end with the domain.
                is_label(label)
                    && starts_with_ignoring_case(label, label_prefix)
                    && rest.eq_ignore_ascii_case(domain)
            }
            Pattern::Uri { prefix } => {
                name.strip_prefix(prefix).is_some_and(|path| path.split('/').all(is_path_segment))
            }
        }
    }

    /// Whether this is a pattern with `*` that matches every name that `other` matches.
    pub(crate) fn covers(self, other: Pattern<'_>) -> bool {
        match (self, other) {
            (Pattern::Exact(_), _) => false,
            (_, Pattern::Exact(name)) => self.matches(name),
            (Pattern::Uri { prefix }, Pattern::Uri { prefix: inner }) => inner.starts_with(prefix),
            (
                Pattern::Host { label_prefix, domain },
                Pattern::Host { label_prefix: inner_prefix, domain: inner_domain },
            ) => {
                domain.eq_ignore_ascii_case(inner_domain)
                    && starts_with_ignoring_case(inner_prefix, label_prefix)
            }
            _ => false,
        }
    }
}

fn starts_with_ignoring_case(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// Whether `label` can be one of the dot-separated parts of a host name.
fn is_label(label: &str) -> bool {
    !label.is_empty()
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Allows only the segments that SPIFFE allows, so that no path can lead out of the prefix.
fn is_path_segment(segment: &str) -> bool {
    !matches!(segment, "" | "." | "..")
        && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
