//! What all sections of the configuration are made of: their declaration, sizes, range checks and suggestions.

mod byte_size;
mod check;
mod section;
pub mod spelling;

pub use byte_size::ByteSize;
pub use check::SectionValidator;
pub use section::{Section, Setting};
