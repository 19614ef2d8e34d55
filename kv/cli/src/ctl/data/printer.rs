//! Prints pairs while they are read, so that a scan of any size needs little memory.

use std::ops::ControlFlow;

use serde_json::Value;
use skerry_client::Pair;

use crate::ctl::notation::{Notation, OutputFormat};
use crate::ctl::output::{CommandOutput, print_bytes};
use crate::error::Result;
use crate::output::text::bytes_to_json;

/// Output is written in chunks of at least this size. So a short scan that fails prints nothing.
const CHUNK_BYTES: usize = 64 << 10;

/// Prints either one key per line, with its value as `load` reads it, or one JSON array.
pub(super) struct PairPrinter {
    is_json: bool,
    format: OutputFormat,
    keys_only: bool,
    count: usize,
    unwritten: Vec<u8>,
    /// The result of the last [`print_bytes`].
    accepts_more: Result<bool>,
}

impl PairPrinter {
    pub(super) fn new(is_json: bool, notation: Notation, keys_only: bool) -> PairPrinter {
        let format = notation.output_format();
        let unwritten = if is_json { b"[".to_vec() } else { Vec::new() };
        PairPrinter { is_json, format, keys_only, count: 0, unwritten, accepts_more: Ok(true) }
    }

    /// Returns the number of pairs so far.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Prints a pair. Breaks if standard output accepts nothing more.
    pub(super) fn print(&mut self, (key, value): &Pair) -> ControlFlow<()> {
        let pair: [(&str, &[u8]); 2] = [("key", key), ("value", value)];
        let fields = if self.keys_only { &pair[..1] } else { &pair };
        if self.is_json {
            let separator = if self.count == 0 { "" } else { "," };
            let object: Value =
                fields.iter().map(|(name, bytes)| (*name, bytes_to_json(bytes))).collect();
            self.unwritten.extend(format!("{separator}{object}").bytes());
        } else {
            self.unwritten.extend(self.format.line(fields));
        }
        self.count += 1;

        if self.unwritten.len() >= CHUNK_BYTES {
            self.accepts_more = print_bytes(&self.unwritten);
            self.unwritten.clear();
        }
        if matches!(self.accepts_more, Ok(true)) {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }

    /// Ends the output. Fails if any of it could not be written.
    pub(super) fn finish(mut self) -> Result<CommandOutput> {
        if self.is_json {
            self.unwritten.extend(b"]\n");
        }
        if self.accepts_more? {
            print_bytes(&self.unwritten)?;
        }
        Ok(CommandOutput::NONE)
    }
}
