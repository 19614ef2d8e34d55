//! The example programs in each language's guide run with and without TLS, and print the documented output.

mod rust;

use std::process::Command;

use skerry_tests::{go, java, python, report_skipped, snippets};

#[test]
fn the_python_page_runs() {
    let interpreter = match python::install_client() {
        Ok(interpreter) => interpreter,
        Err(reason) => return report_skipped("the Python page", &reason),
    };
    snippets::run("docs/use/python.md", "python", "main.py", |file| {
        let mut python = Command::new(&interpreter);
        python.arg(file);
        python
    });
}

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

    #[test]
    fn the_javascript_page_runs() {
        if Command::new("node").arg("--version").output().is_err() {
            return report_skipped("the JavaScript page", "Node.js is not installed");
        }
        snippets::run("docs/use/javascript.md", "js", "main.mjs", |file| {
            let mut node = Command::new("node");
            node.arg(file);
            node
        });
    }
}
