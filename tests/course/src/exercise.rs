//! Makes a working copy in which some functions have their documentation and signature, but no body.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Error, Result};
use std::path::Path;

use crate::catalog::{self, Function, PROJECTS};
use crate::sources::Sources;

/// Holds the working copies. It is outside `target`, so that they survive `cargo clean`.
pub(crate) const DIRECTORY: &str = "exercises";

/// Hides the warnings about everything that only the removed bodies used.
const ALLOW_UNUSED: &str = "#![allow(dead_code, unused_imports, unused_mut, unused_variables)]";

/// Creates the working copy of a project in the clone at `root`. Fails if it exists.
pub(crate) fn create(root: &Path, name: &str) -> Result<()> {
    let project = catalog::normalize(name);
    let Some((_, title)) = PROJECTS.iter().find(|(name, _)| *name == project) else {
        return Err(Error::other(format!("No exercise is called {name}. {}", catalog::overview())));
    };
    let copy = format!("{DIRECTORY}/{project}");
    if root.join(&copy).exists() {
        return Err(Error::other(format!(
            "{copy} already exists, and was not changed. To start again, rename or delete it."
        )));
    }

    // The copy gets its name only once it is complete.
    let functions = catalog::functions(&project);
    let partial = root.join(DIRECTORY).join(format!(".{project}.partial"));
    without_bodies(&Sources::read(root)?, &functions)?.write(&partial)?;
    fs::write(partial.join("Makefile"), makefile(&project))?;
    fs::rename(partial, root.join(&copy))?;

    println!("Project {project}: {title}\nRead docs/learn/project_{project}.md first.\n");
    if functions.is_empty() {
        println!("There are no functions to write. Use {copy} for the experiments on that page.");
    } else {
        println!("Write these functions:");
    }
    for Function { file, name } in functions {
        println!("  {name:<24} {copy}/{file}");
    }
    println!("\nFor your score:\n  cd {copy}\n  make lab");
    Ok(())
}

/// Returns the Makefile of a copy, which leaves the work to the clone and so shares its build.
fn makefile(project: &str) -> String {
    let recipe = r#"@$(MAKE) --no-print-directory -C ../.. lab P="$(P)" COPY="$(CURDIR)""#;
    format!("P = {project}\n\n.PHONY: lab\nlab:\n\t{recipe}\n")
}

/// Returns the sources without the bodies of these functions.
pub(crate) fn without_bodies(original: &Sources, functions: &[Function]) -> Result<Sources> {
    let mut sources = original.clone();
    let mut crate_roots = BTreeSet::new();
    for function in functions {
        edit_body(&mut sources, function, |_| format!("todo!(\"{}\")", function.name))?;
        let (directory, _) =
            function.file.split_once("/src/").expect("the file belongs to a library");
        crate_roots.insert(format!("{directory}/src/lib.rs"));
    }

    for path in crate_roots {
        sources.edit(&path, |text| Ok(format!("{ALLOW_UNUSED}\n{text}")))?;
    }
    Ok(sources)
}

/// Returns the sources in which each of these functions prints its [`call_message`] when it is first called.
pub(crate) fn with_logged_calls(original: &Sources, functions: &[Function]) -> Result<Sources> {
    let mut sources = original.clone();
    for function in functions {
        let message = call_message(function);
        edit_body(&mut sources, function, |body| {
            format!(
                "static CALLED: std::sync::Once = std::sync::Once::new(); \
                 CALLED.call_once(|| eprintln!({message:?})); {body}"
            )
        })?;
    }
    Ok(sources)
}

/// Returns the line that shows in a lab's output that it has called a function.
pub(crate) fn call_message(function: &Function) -> String {
    format!("called {} in {}", function.name, function.file)
}

/// Replaces the body of a listed function with what `change` makes of it.
fn edit_body(
    sources: &mut Sources,
    function: &Function,
    change: impl Fn(&str) -> String,
) -> Result<()> {
    let Function { file, name } = function;
    sources.edit(file, |text| {
        replace_body(text, name, &change).ok_or_else(|| {
            Error::other(format!(
                "{file} must have exactly one documented function {name}: see tests/course/exercises.txt"
            ))
        })
    })
}

/// Replaces the body of the only documented function `name`. Relies on rustfmt's layout, in which the closing brace
/// has the indentation of the signature.
fn replace_body(text: &str, name: &str, change: impl Fn(&str) -> String) -> Option<String> {
    let mut lines: Vec<&str> = text.lines().collect();
    let starts: Vec<usize> = (1..lines.len())
        .filter(|index| defines(lines[*index], name) && ends_with_documentation(&lines[..*index]))
        .collect();
    let [start] = starts[..] else { return None };

    let indentation = lines[start].strip_suffix(lines[start].trim_start())?;
    let open = (start..lines.len()).find(|index| lines[*index].ends_with(['{', '}', ';']))?;
    if !lines[open].ends_with('{') {
        return None;
    }
    let close =
        (open..lines.len()).find(|index| lines[*index].strip_prefix(indentation) == Some("}"))?;

    let body = format!("{indentation}    {}", change(lines[open + 1..close].join("\n").trim()));
    lines.splice(open + 1..close, [body.as_str()]);
    Some(lines.join("\n") + "\n")
}

/// Whether the signature of the function `name` begins on this line.
fn defines(line: &str, name: &str) -> bool {
    line.split_once(&format!("fn {name}"))
        .is_some_and(|(before, after)| !before.contains("//") && after.starts_with(['(', '<']))
}

/// Whether the last of these lines, apart from attributes, is a doc comment.
fn ends_with_documentation(lines: &[&str]) -> bool {
    let last = lines.iter().map(|line| line.trim_start()).rfind(|line| !line.starts_with("#["));
    last.is_some_and(|line| line.starts_with("///"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listed_functions_exist_and_their_pages_name_them() -> Result<()> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let sources = Sources::read(&root)?;
        for (project, title) in PROJECTS {
            let functions = catalog::functions(project);
            assert_eq!(functions.is_empty(), title.contains("guided reading"), "{project}");
            without_bodies(&sources, &functions)?;

            let page = fs::read_to_string(root.join(format!("docs/learn/project_{project}.md")))?;
            for Function { file, name } in functions {
                let is_named = page.contains(&format!("`{name}` in `{file}`"));
                assert!(is_named, "the page of project {project} lacks {name} in {file}");
            }
        }
        Ok(())
    }

    #[test]
    fn an_exercise_removes_only_the_function_body() {
        let file = |body| {
            format!("/// Doc.\nfn get(\n) {{\n    {body}\n}}\n/// Doc.\nfn get_all() {{}}\n")
        };
        let text = file("loop {\n    }");
        assert_eq!(replace_body(&text, "get", str::to_string), Some(text.clone()));

        let remove_body = |text: &str, name| replace_body(text, name, |_| "todo!()".to_string());
        assert_eq!(remove_body(&text, "get"), Some(file("todo!()")));
        assert_eq!(remove_body(&text, "put"), None);
        assert_eq!(remove_body(&text.repeat(2), "get"), None);
        assert_eq!(remove_body(&text.replace("///", "//"), "get"), None);
    }

    #[test]
    fn an_existing_exercise_copy_is_never_overwritten() -> Result<()> {
        let root = std::env::temp_dir().join(format!("skerry-course-{}", std::process::id()));
        fs::create_dir_all(&root)?;
        fs::write(root.join("README.md"), "original")?;
        create(&root, "2a")?;

        let work = root.join("exercises/2a/README.md");
        fs::write(&work, "edited")?;
        assert!(create(&root, "Project2A").is_err());
        assert_eq!(fs::read_to_string(work)?, "edited");
        fs::remove_dir_all(root)
    }
}
