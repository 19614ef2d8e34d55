//! Says what to do when RocksDB is not where `.cargo/config.toml` says, which a linker would tell in its own words.

use std::env;
use std::path::Path;

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    let Some(folder) = env::var_os("ROCKSDB_LIB_DIR") else { return };
    let shared = Path::new(&folder).join("librocksdb").with_extension(env::consts::DLL_EXTENSION);
    let is_there = shared.exists() || shared.with_extension("a").exists();
    // A file that is missing counts as changed: the next build looks again.
    println!("cargo::rerun-if-changed={}", shared.display());
    if !is_there && env::var_os("ROCKSDB_COMPILE").is_none() {
        println!(
            "cargo::error=RocksDB is not in {}: run `make setup`",
            Path::new(&folder).display()
        );
    }
}
