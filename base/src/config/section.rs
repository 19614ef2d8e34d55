//! Declares a section of the configuration file, so that a setting's key, default and description are written once.

use serde::Serialize;
use serde_json::Value;

use super::{DEFAULT_TICK_MS, DurationField, TimeUnit};

/// Declares the struct of a section, its `Default`, and its part of the reference. **Users read the doc comments**, so
/// each is one paragraph that names keys, not fields. Only those under `without keys` are not shown.
///
/// Each setting is `stable` or `advanced` (see [`Stability`]).
///
/// A duration is an integer field whose name has its unit: `_ms`, `_seconds` or `_ticks`. `as` gives the setting's
/// name. Users write its value as text, such as `"10s"`, which is converted where they enter and read it. Processes
/// store and exchange the field, so **renaming a field changes a wire format** (see [`Setting::wire_name`]).
///
/// ```text
/// section! {
///     /// The cache of a store.
///     pub struct CacheConfig in "cache" {
///         /// Memory for all entries.
///         stable size_max: ByteSize = ByteSize::mib(64),
///         /// The time between evictions.
///         advanced eviction_ms as "eviction-interval": u64 = 10_000,
///     }
///     without keys {
///         /// Set by the program; a file cannot name it.
///         shards: usize = 1,
///     }
/// }
/// ```
#[macro_export]
macro_rules! section {
    (@stability stable) => { $crate::config::Stability::Stable };
    (@stability advanced) => { $crate::config::Stability::Advanced };
    (
        $(#[doc = $about:literal])+
        pub struct $config:ident in $name:literal {
            $(
                $(#[doc = $text:literal])+
                $stability:ident $field:ident $(as $duration_name:literal)?: $type:ty = $default:expr,
            )+
        }
        $(without keys {
            $($(#[$comment:meta])+ $skipped:ident: $skipped_type:ty = $skipped_default:expr,)+
        })?
    ) => {
        $(#[doc = $about])+
        #[derive(Clone, Debug, PartialEq, serde::Serialize)]
        #[serde(rename_all = "kebab-case")]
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

            /// Sets the field of `setting`, which must be one of this section. A duration takes its integer.
            pub fn set<'de, D: serde::Deserializer<'de>>(
                &mut self,
                setting: &$crate::config::Setting,
                value: D,
            ) -> ::std::result::Result<(), D::Error> {
                match setting.wire_name.replace('-', "_").as_str() {
                    $(stringify!($field) => self.$field = serde::Deserialize::deserialize(value)?,)+
                    field => unreachable!("{field} is not a field of [{}]", $name),
                }
                Ok(())
            }

            /// Returns this section of the configuration reference.
            pub fn reference() -> $crate::config::Section {
                use $crate::config::{Section, Setting};
                let defaults = Self::default();
                let settings = vec![$(
                    Setting::new(
                        $name,
                        stringify!($field),
                        $crate::section!(@stability $stability),
                        &defaults.$field,
                        concat!($($text),+),
                    )
                    $(.into_duration($duration_name, defaults.$field, <$type>::MAX))?,
                )+];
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
    /// The section's settings, in the order of the struct's fields.
    pub settings: Vec<Setting>,
}

/// The compatibility that `docs/reference/compatibility.md` promises for a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stability {
    /// The setting keeps its meaning, and is removed only after a release in which it was deprecated.
    Stable,
    /// A minor release may change or remove the setting.
    Advanced,
}

/// One line of the configuration reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The TOML table.
    pub section: &'static str,
    /// The key in that table.
    pub name: String,
    /// The name under which processes store and exchange the value, which is that of its field. It differs from `name`
    /// only for a duration, whose value is then an integer. Users cannot set a value by this name.
    pub wire_name: String,
    /// How to convert the value, if this is a duration.
    pub duration: Option<DurationField>,
    pub stability: Stability,
    /// The default, written as a TOML value.
    pub default: String,
    /// What the setting does and when to change it.
    pub description: &'static str,
}

impl Setting {
    /// Describes a field. `comment` is the lines of its doc comment, joined; each begins with a space.
    pub fn new(
        section: &'static str,
        field: &str,
        stability: Stability,
        default: &impl Serialize,
        comment: &'static str,
    ) -> Setting {
        // JSON and TOML write numbers, booleans and strings alike.
        let default = match serde_json::to_value(default).expect("a default is plain data") {
            Value::Array(items) => {
                let items: Vec<_> = items.iter().map(Value::to_string).collect();
                format!("[{}]", items.join(", "))
            }
            value => value.to_string(),
        };

        let name = field.replace('_', "-");
        Setting {
            section,
            wire_name: name.clone(),
            name,
            duration: None,
            stability,
            default,
            description: comment.trim(),
        }
    }

    /// Makes this a duration that users write under `name`.
    pub fn into_duration<T: Into<u64>>(self, name: &str, default: T, count_max: T) -> Setting {
        let unit = self.wire_name.split('-').find_map(|word| match word {
            "ms" => Some(TimeUnit::Milliseconds),
            "seconds" => Some(TimeUnit::Seconds),
            "ticks" => Some(TimeUnit::Ticks { tick_ms: DEFAULT_TICK_MS }),
            _ => None,
        });
        let unit = unit.expect("the name of a duration's field includes its unit");

        Setting {
            name: name.to_string(),
            duration: Some(DurationField { unit, count_max: count_max.into() }),
            default: format!("\"{}\"", unit.duration(default.into())),
            ..self
        }
    }

    /// Returns the name with its section.
    pub fn key(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// Returns the wire name with its section.
    pub fn wire_key(&self) -> String {
        format!("{}.{}", self.section, self.wire_name)
    }
}
