//! The projects, their labs, and the functions that their exercises leave to the learner.

use std::io::{Error, Result};

/// The name and title of each project that has a page.
pub(crate) const PROJECTS: [(&str, &str); 10] = [
    ("1", "Storage"),
    ("2a", "Raft (guided reading)"),
    ("2b", "The ready loop"),
    ("2c", "Snapshots"),
    ("3a", "Membership in raft (guided reading)"),
    ("3b", "Membership changes and splits"),
    ("3c", "The scheduler"),
    ("4a", "MVCC"),
    ("4b", "Prewrite and commit"),
    ("4c", "Rollback and lock resolution"),
];

/// A test of the course.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lab {
    project: &'static str,
    /// Its name in TinyKV.
    pub(crate) course_name: &'static str,
    /// The name of its Rust function.
    pub(crate) name: &'static str,
}

impl Lab {
    /// Returns the feature of `skerry-course-project` that compiles this lab, if it needs one.
    pub(crate) fn feature(&self) -> Option<&'static str> {
        match self.project {
            "1" | "4A" | "4B" | "4C" | "kv-txn" => Some("storage"),
            "2B" | "2C" | "3B" | "kv" => Some("stores"),
            "3C" => Some("scheduler"),
            _ => None,
        }
    }
}

/// A function that the learner writes.
#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) file: &'static str,
    pub(crate) name: &'static str,
}

/// Lists the projects for a user who has to choose one.
pub(crate) fn overview() -> String {
    let rows = PROJECTS.map(|(name, title)| format!("  P={name:<3} {title}"));
    format!("Choose a project (docs/learn/labs.md):\n{}", rows.join("\n"))
}

/// Turns the course's spellings of a project, such as `2B` and `project2b`, into ours.
pub(crate) fn normalize(name: &str) -> String {
    name.to_lowercase().trim_start_matches("project").to_string()
}

/// Returns the lab with this name, or all labs of this project and its parts.
pub(crate) fn select_labs(name: &str) -> Result<Vec<Lab>> {
    let wanted = normalize(name);
    let labs: Vec<Lab> = rows(include_str!("../../lab-tests.tsv"))
        .map(|row| Lab { project: row[0], course_name: row[1], name: row[2] })
        .filter(|lab| {
            normalize(lab.project).starts_with(&wanted)
                || lab.course_name.eq_ignore_ascii_case(&wanted)
                || lab.name == wanted
        })
        .collect();

    if labs.is_empty() {
        return Err(Error::other(format!("No project or lab is called {name}. {}", overview())));
    }
    Ok(labs)
}

/// Returns the functions of a project's exercise. A guided reading has none.
pub(crate) fn functions(project: &str) -> Vec<Function> {
    let mut functions = Vec::new();
    for row in rows(include_str!("../exercises.txt")).filter(|row| row[0] == project) {
        functions.extend(row[2..].iter().map(|name| Function { file: row[1], name }));
    }
    functions
}

fn rows(table: &'static str) -> impl Iterator<Item = Vec<&'static str>> {
    let lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split_whitespace().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_the_course_select_labs() {
        let count = |name| select_labs(name).map_or(0, |labs| labs.len());
        assert_eq!(["2b", "2B", "project2b"].map(count), [11; 3]);
        assert_eq!(["TestBasic2B", "test_basic_2b"].map(count), [1; 2]);
        assert_eq!(count("2a"), count("2aa") + count("2ab") + count("2ac"));
        assert_eq!(count("5"), 0);
    }
}
