//! Declares a section of the configuration file, so that each setting has one name, one default and one text.

use serde::Serialize;
use serde_json::Value;

/// Declares the struct of a section, its `Default`, and its part of the reference. **Users read the doc comments**, so
/// each is one paragraph that names keys, not fields. Only those under `without keys` are not shown.
///
/// ```text
/// section! {
///     /// The cache of a store.
///     pub struct CacheConfig in "cache" {
///         /// Memory for all entries.
///         size_max: ByteSize = ByteSize::mib(64),
///     }
///     without keys {
///         /// Set by the program; a file cannot name it.
///         shards: usize = 1,
///     }
/// }
/// ```
#[macro_export]
macro_rules! section {
    (
        $(#[doc = $about:literal])+
        pub struct $config:ident in $name:literal {
            $($(#[doc = $text:literal])+ $field:ident: $type:ty = $default:expr,)+
        }
        $(without keys {
            $($(#[$comment:meta])+ $skipped:ident: $skipped_type:ty = $skipped_default:expr,)+
        })?
    ) => {
        $(#[doc = $about])+
        #[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
        pub struct $config {
            $($(#[doc = $text])+ pub $field: $type,)+
            $($($(#[$comment])+ #[serde(skip)] pub $skipped: $skipped_type,)+)?
        }

        impl Default for $config {
            fn default() -> Self {
                Self { $($field: $default,)+ $($($skipped: $skipped_default,)+)? }
            }
        }

        impl $config {
            /// The TOML table.
            pub const SECTION: &'static str = $name;

            /// Returns this section of the configuration reference.
            pub fn reference() -> $crate::config::Section {
                use $crate::config::{Section, Setting};
                let defaults = Self::default();
                let settings = vec![
                    $(Setting::new($name, stringify!($field), &defaults.$field, concat!($($text),+)),)+
                ];
                Section { name: $name, about: concat!($($about),+).trim(), settings }
            }
        }
    };
}

/// A section of the configuration reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// The TOML table, such as `rocksdb`.
    pub name: &'static str,
    /// A description in one or two sentences.
    pub about: &'static str,
    /// In the order of the fields.
    pub settings: Vec<Setting>,
}

/// One line of the configuration reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The TOML table.
    pub section: &'static str,
    /// The key in that table.
    pub name: String,
    /// As a TOML value.
    pub default: String,
    /// What it does and when to change it.
    pub description: &'static str,
}

impl Setting {
    /// Describes a field. `comment` is the lines of its doc comment, joined; each begins with a space.
    pub fn new(
        section: &'static str,
        field: &str,
        default: &impl Serialize,
        comment: &'static str,
    ) -> Setting {
        // JSON and TOML write numbers, booleans and strings alike.
        let default = match serde_json::to_value(default).expect("a default is plain data") {
            Value::Array(items) => {
                format!("[{}]", Vec::from_iter(items.iter().map(Value::to_string)).join(", "))
            }
            value => value.to_string(),
        };
        Setting { section, name: field.replace('_', "-"), default, description: comment.trim() }
    }
}
