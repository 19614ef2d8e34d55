//! Writes a CPU profile in the pprof format: a gzipped protobuf message. Only the fields that we fill are defined.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;

/// The id of the only mapping, which stands for the whole program.
const MAPPING_ID: u64 = 1;

/// The CPU time that a thread has spent in one call stack.
pub(super) struct StackTime {
    pub(super) thread: String,
    /// The names of the functions, the innermost first.
    pub(super) functions: Vec<String>,
    pub(super) time: Duration,
}

/// The root message. All names in it are indexes into `string_table`.
#[derive(Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_types: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "3")]
    mappings: Vec<Mapping>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
    #[prost(uint64, tag = "10")]
    duration_nanos: u64,
}

#[derive(Message)]
struct ValueType {
    #[prost(uint64, tag = "1")]
    name: u64,
    #[prost(uint64, tag = "2")]
    unit: u64,
}

#[derive(Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    location_ids: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    values: Vec<u64>,
    #[prost(message, repeated, tag = "3")]
    labels: Vec<Label>,
}

#[derive(Message)]
struct Label {
    #[prost(uint64, tag = "1")]
    key: u64,
    #[prost(uint64, tag = "2")]
    value: u64,
}

/// `has_functions` tells a viewer that it does not need the binary to find names.
#[derive(Message)]
struct Mapping {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "5")]
    filename: u64,
    #[prost(bool, tag = "7")]
    has_functions: bool,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    mapping_id: u64,
    #[prost(message, repeated, tag = "4")]
    lines: Vec<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    name: u64,
}

/// Builds a profile that has each string and each function only once.
#[derive(Default)]
struct ProfileBuilder<'a> {
    profile: Profile,
    string_indexes: BTreeMap<&'a str, u64>,
    location_ids: BTreeMap<&'a str, u64>,
}

impl<'a> ProfileBuilder<'a> {
    fn string_index(&mut self, text: &'a str) -> u64 {
        let table = &mut self.profile.string_table;
        *self.string_indexes.entry(text).or_insert_with(|| {
            table.push(text.to_string());
            table.len() as u64 - 1
        })
    }

    /// Returns the location of a function. The binary has no line numbers, so each function has only one.
    fn location_id(&mut self, function: &'a str) -> u64 {
        let name = self.string_index(function);
        let profile = &mut self.profile;
        *self.location_ids.entry(function).or_insert_with(|| {
            let id = profile.functions.len() as u64 + 1;
            let lines = vec![Line { function_id: id }];
            profile.functions.push(Function { id, name });
            profile.locations.push(Location { id, mapping_id: MAPPING_ID, lines });
            id
        })
    }
}

/// Encodes the stacks that were sampled during `duration`.
pub(super) fn encode(stacks: &[StackTime], duration: Duration) -> io::Result<Vec<u8>> {
    let mut builder = ProfileBuilder::default();
    // The format reserves index 0 for the empty string.
    builder.string_index("");

    let name = builder.string_index("cpu");
    let unit = builder.string_index("nanoseconds");
    let filename = builder.string_index("skerry");
    builder.profile.sample_types.push(ValueType { name, unit });
    builder.profile.mappings.push(Mapping { id: MAPPING_ID, filename, has_functions: true });
    builder.profile.duration_nanos = duration.as_nanos() as u64;

    let key = builder.string_index("thread");
    for stack in stacks {
        let sample = Sample {
            location_ids: stack.functions.iter().map(|name| builder.location_id(name)).collect(),
            values: vec![stack.time.as_nanos() as u64],
            labels: vec![Label { key, value: builder.string_index(&stack.thread) }],
        };
        builder.profile.samples.push(sample);
    }

    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&builder.profile.encode_to_vec())?;
    encoder.finish()
}
