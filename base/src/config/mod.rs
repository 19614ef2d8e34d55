//! What all sections of the configuration are made of: sizes, range checks, reference texts and suggestions.

mod byte_size;
mod check;
pub mod spelling;

pub use byte_size::ByteSize;
pub use check::Check;

/// One line of the configuration reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Knob {
    /// The TOML table, such as `rocksdb`.
    pub section: &'static str,
    /// The key in that table.
    pub name: &'static str,
    /// The default as a TOML value.
    pub default: String,
    /// What it does and when to change it.
    pub description: &'static str,
}
