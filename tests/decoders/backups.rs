//! Fuzzers for the inputs of a restore or an import: manifests, data files and plain pairs.

use std::fs;

use futures_util::TryStreamExt as _;
use pollster::block_on;
use prost::Message as _;
use skerry_backup::import::PairSource as _;
use skerry_backup::json_lines::JsonLinesFile;
use skerry_backup::manifest::{DataFile, Gap, MANIFEST_FORMAT, Piece};
use skerry_backup::range::KeySelection;
use skerry_backup::verify::verify;
use skerry_backup::{Manifest, Moment, ProgressMeter, Repository};
use skerry_proto::backuppb::{Record, Records, Space};

pub(crate) const SAMPLE_PAIRS: &str = r#"{"kind":"txn","key_base64":"AA==","value":"70"}
{"kind":"raw","key":"session","value_base64":"/wA=","expires_at":1798761600}"#;

fn sha256(content: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, content);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn repository() -> Repository {
    Repository::open(".").expect("it is a directory")
}

fn write(directory: &str, name: &str, content: &[u8]) {
    let written = fs::create_dir_all(directory)
        .and_then(|()| fs::write(format!("{directory}/{name}"), content));
    written.expect("the directory is ours");
}

fn write_data(content: &[u8]) -> DataFile {
    let name = format!("1-{}", sha256(content));
    write("data", &name, content);
    DataFile { name, bytes: 1, stored_bytes: content.len() as u64 }
}

pub(crate) fn sample_data() -> Vec<u8> {
    let version = |commit_ts| Record {
        key: "key".into(),
        value: "value".into(),
        commit_ts,
        ..Default::default()
    };
    let records = vec![version(15), version(5)];
    lz4_flex::block::compress_prepend_size(&Records { records }.encode_to_vec())
}

pub(crate) fn data(input: &[u8]) -> Option<()> {
    let file = write_data(input);
    let records = block_on(repository().read_records(&file));
    fs::remove_dir_all("data").expect("it was made");
    records.ok().map(drop)
}

/// Also writes the data file that it names.
pub(crate) fn sample_manifest() -> Vec<u8> {
    let layers = vec![vec![write_data(&sample_data())]; 2];
    let piece = |space| Piece {
        space,
        from: 10,
        until: 20,
        pairs: 1,
        layers: layers.clone(),
        ..Default::default()
    };

    let mut manifest = Manifest {
        format: MANIFEST_FORMAT,
        number: 1,
        ts: 20,
        since: Some(10),
        pieces: vec![piece(Space::Raw), piece(Space::Transactional)],
        gaps: vec![Gap { after: 11, before: 19, start: "a".into(), end: "z".into() }],
        ..Default::default()
    };
    manifest.cluster.keyspaces.insert("DEFAULT".to_string(), 0);

    serde_json::to_vec(&manifest).expect("its maps have text as keys")
}

/// Verifies the backup, and reads its pairs as a restore does.
pub(crate) fn manifest(input: &[u8]) -> Option<()> {
    write("backups", "000001", &[input, sha256(input).as_bytes(), b"\n"].concat());
    let repository = repository();
    let manifest = block_on(repository.require_manifest(Some(1))).ok()?;
    block_on(verify(&repository, Some(1), &ProgressMeter::silent())).ok()?;
    for ts in [manifest.earliest_ts(), manifest.ts] {
        let moment = Moment::new(&repository, &manifest, ts).ok()?;
        for piece in &moment.pieces {
            block_on(moment.read(piece, async |_| Ok(()))).ok()?;
        }
    }
    Some(())
}

pub(crate) fn pairs(input: &[u8]) -> Option<()> {
    write(".", "pairs", input);
    block_on(JsonLinesFile("pairs".into()).pairs(&KeySelection::default()).try_collect::<Vec<_>>())
        .ok()
        .map(drop)
}
