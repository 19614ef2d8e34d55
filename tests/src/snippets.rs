//! Runs the example programs in a language's documentation page, exactly as they are written.
//!
//! Each fenced block of the language is a whole program, and the `text` block after it is what it prints. A program
//! that names a file in `certs/` gets a cluster that requires TLS. Only the scheduler's address is replaced.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::TestEnv;

/// The scheduler address that the documentation uses.
pub const DOCUMENTED_SCHEDULER_ADDRESS: &str = "127.0.0.1:2379";

/// Returns the absolute path of a file or directory of the repository.
pub fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(path)
}

/// Returns the text of a file of the repository.
pub fn read_repository_file(file: &str) -> String {
    std::fs::read_to_string(repository_path(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// A fenced block of a Markdown page.
struct Block {
    tag: String,
    text: String,
}

/// Returns the fenced blocks of a page, such as `docs/use/go.md`.
fn fenced_blocks(page: &str) -> Vec<Block> {
    let text = read_repository_file(page);
    let blocks = text.split("\n```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    blocks.map(|(tag, text)| Block { tag: tag.to_string(), text: format!("{text}\n") }).collect()
}

/// Returns the text of a page's blocks with this tag.
pub fn blocks(page: &str, tag: &str) -> Vec<String> {
    let tagged = fenced_blocks(page).into_iter().filter(|block| block.tag == tag);
    tagged.map(|block| block.text).collect()
}

/// Runs the page's programs in their order, and compares what they print. Each is written to a file called
/// `file_name`; `command` returns the command that runs this file.
pub fn run(page: &str, tag: &str, file_name: &str, command: impl Fn(&Path) -> Command) {
    let blocks = fenced_blocks(page);

    for has_tls in [false, true] {
        let env = TestEnv::new();
        let launch = env.replicated_playground();
        let cluster = if has_tls { launch.arg("--tls") } else { launch }.start();
        let scheduler = cluster.addresses().scheduler.to_string();

        let mut has_run = false;
        for (index, block) in blocks.iter().enumerate() {
            let code = &block.text;
            if block.tag != tag || code.contains("certs/") != has_tls {
                continue;
            }
            let Some(expected) = blocks.get(index + 1).filter(|next| next.tag == "text") else {
                panic!("{page}: no `text` block says what this prints:\n{code}");
            };

            let file =
                env.write_file(file_name, &code.replace(DOCUMENTED_SCHEDULER_ADDRESS, &scheduler));
            // A playground keeps `certs` in its data directory.
            let printed =
                checked_output(command(&file).env("no_proxy", "*").current_dir(env.path("data")));
            assert_eq!(printed, expected.text, "{page}:\n{code}");
            has_run = true;
        }

        assert!(has_run, "{page} needs a program with TLS and one without");
        cluster.stop().assert_success();
    }
}

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
pub fn checked_output(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(output.status.success(), "{command:?}: {}\n{stdout}\n{stderr}", output.status);
    stdout
}
