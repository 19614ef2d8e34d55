//! Coverage-guided fuzzers for the decoders of untrusted input. The script `run` links them with libFuzzer.
//!
//! Each has a valid sample to begin with, and a function that decodes an input. That function computes checksums
//! itself, as a forger would: a fuzzer cannot guess them. Files go to the current directory.
//!
//! **Invariant.** No input causes a panic, a hang, or the use of 1 GiB of memory.
//!
//! What it does not do: the formats of RocksDB, raft-engine and age, which are read by their own libraries.

#![cfg_attr(feature = "libfuzzer", no_main)]

mod backups;
mod etcd;
mod stores;

use std::sync::LazyLock;

/// Returns `None` if the input is refused.
type Decode = fn(&[u8]) -> Option<()>;

#[allow(clippy::disallowed_methods, reason = "the arguments belong to libFuzzer")]
static DECODER: LazyLock<(Decode, Vec<u8>)> =
    LazyLock::new(|| match std::env::var("DECODER").unwrap_or_default().as_str() {
        "raft-connection" => (stores::raft_connection, stores::sample_batch()),
        "snapshot" => (stores::snapshot, stores::sample_snapshot()),
        "stored-record" => (stores::record, stores::sample_lock()),
        "backup-manifest" => (backups::manifest, backups::sample_manifest()),
        "backup-data" => (backups::data, backups::sample_data()),
        "plain-pairs" => (backups::pairs, backups::SAMPLE_PAIRS.into()),
        "etcd-snapshot" => (etcd::snapshot, etcd::SAMPLE_SNAPSHOT.into()),
        other => panic!("there is no decoder {other:?}"),
    });

#[allow(unsafe_code, reason = "libFuzzer calls it by name")]
#[unsafe(no_mangle)]
extern "C" fn LLVMFuzzerInitialize(_count: *mut i32, _arguments: *mut *mut *mut u8) -> i32 {
    let (decode, sample) = &*DECODER;
    decode(sample).expect("the sample is valid");
    std::fs::write("samples/valid", sample).expect("the script has made the directory");
    0
}

#[allow(unsafe_code, reason = "libFuzzer calls it by name")]
#[unsafe(no_mangle)]
unsafe extern "C" fn LLVMFuzzerTestOneInput(input: *const u8, length: usize) -> i32 {
    // SAFETY: libFuzzer passes an allocation of this length, which outlives the call.
    DECODER.0(unsafe { std::slice::from_raw_parts(input, length) });
    0
}
