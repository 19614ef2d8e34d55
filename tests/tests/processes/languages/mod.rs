//! The example programs in each language's guide run with and without TLS, and print the documented output.

mod packages;
mod rust;

use std::process::Command;

use skerry_tests::{go, java, report_skipped, snippets};

mod slow {
    use super::*;

    #[test]
    fn the_go_page_runs() {
        if let Err(reason) = go::build_client() {
            return report_skipped("the Go page", &reason);
        }
        snippets::run("docs/use/go.md", "go", "main.go", |file| {
            let program = file.with_extension("");
            go::build(file, &program).unwrap_or_else(|errors| panic!("{errors}"));
            Command::new(program)
        });
    }

    #[test]
    fn the_go_page_names_the_tested_version() {
        let page = snippets::read_repository_file("docs/use/go.md");
        let named =
            page.lines().find_map(|line| line.strip_prefix("    go get ")).expect("a version");
        let required = format!("{}\n", named.replace('@', " "));
        assert!(
            snippets::read_repository_file("tests/clients/go/go.mod").contains(&required),
            "{named}"
        );
    }

    #[test]
    fn the_java_page_runs() {
        assert!(snippets::read_repository_file("docs/use/java.md").contains(java::LIBRARIES[0]));
        match java::install_client() {
            Ok(java) => {
                snippets::run("docs/use/java.md", "java", "Main.java", |file| java.command(file))
            }
            Err(reason) => report_skipped("the Java page", &reason),
        }
    }
}
