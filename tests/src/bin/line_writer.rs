//! `line_writer SCHEDULERS CERTS`: one long-lived client, for `tests/kubernetes`. Commits each line of its input as a
//! key, and prints `ok` or the error. It repeats nothing that the client library does not.

use std::error::Error;

use skerry_client::blocking::Client;
use skerry_client::{Dialer, Options};
use skerry_tests::{is_full_size, wait};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = std::env::args().collect();
    let mut client = Client::connect_with(&arguments[1], Dialer::with_directory(&arguments[2])?)?;
    if !is_full_size() {
        client = client.with_options(Options::default().with_timeout(wait::WAIT_TIMEOUT));
    }

    for key in std::io::stdin().lines() {
        let key = key?;
        match client.transaction(|txn| txn.put(&key, "written")) {
            Ok(()) => println!("ok"),
            Err(error) => println!("{error}"),
        }
    }

    Ok(())
}
