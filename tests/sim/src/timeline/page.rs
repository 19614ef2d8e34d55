//! Turns a recording into an HTML file that needs no other file and no network.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::{Category, Timeline, first_region_id, mentions};

/// Numbers the distinct strings of a page. Most lanes, keys and texts occur many times.
#[derive(Default)]
struct StringTable {
    strings: Vec<String>,
    indexes: BTreeMap<String, usize>,
}

impl StringTable {
    fn index(&mut self, text: &str) -> usize {
        *self.indexes.entry(text.to_string()).or_insert_with(|| {
            self.strings.push(text.to_string());
            self.strings.len() - 1
        })
    }
}

impl Timeline {
    /// Returns the page.
    pub fn to_html(&self, title: &str) -> String {
        // Without the escape, a key or a value could end the script element.
        let data = self.to_json(title).to_string().replace('<', "\\u003c");
        include_str!("viewer.html").replacen("/* viewer */", include_str!("viewer.js"), 1).replacen(
            "/* run */",
            &data,
            1,
        )
    }

    /// Writes the page to `target/timelines/<name>.html`, and prints its path or the error.
    pub fn save(&self, name: &str) {
        match self.write_page(name) {
            Ok(path) => eprintln!("timeline: {}", path.display()),
            Err(error) => eprintln!("failed to write the timeline of {name}: {error}"),
        }
    }

    fn write_page(&self, name: &str) -> io::Result<PathBuf> {
        // Cargo puts test binaries into `<target>/<profile>/deps`.
        let binary = std::env::current_exe()?;
        let target = binary.ancestors().skip_while(|path| !path.ends_with("deps")).nth(2);
        let directory = target.map_or_else(std::env::temp_dir, PathBuf::from).join("timelines");
        std::fs::create_dir_all(&directory)?;

        let path = directory.join(format!("{name}.html"));
        std::fs::write(&path, self.to_html(name))?;
        Ok(path)
    }

    /// Returns the viewer's data. The columns of an event must match `decodeEvent` in `viewer.js`.
    fn to_json(&self, title: &str) -> Value {
        let failure = self.failure.as_deref().unwrap_or_default();
        // With one character for each byte, JavaScript orders keys correctly.
        let characters = |key: &[u8]| key.iter().copied().map(char::from).collect::<String>();

        let mut table = StringTable::default();
        let mut rows = Vec::new();
        for event in self.events.iter().chain(&self.messages) {
            // The viewer draws beyond the end of a run, so that the last states and messages are visible.
            let duration = event.end.map(|end| end.saturating_sub(event.at));
            let region = event.region.clone().unwrap_or_default();
            let keys: Vec<String> =
                event.keys.iter().map(|key| key.escape_ascii().to_string()).collect();
            rows.push(json!([
                event.at,
                duration,
                event.category as u8,
                table.index(&event.lane),
                table.index(&event.receiver),
                table.index(&event.text),
                region.id,
                table.index(&characters(&region.start_key)),
                table.index(&characters(&region.end_key)),
                table.index(&keys.join("\n")),
                u8::from(mentions(failure, &event.reference)),
            ]));
        }

        let mut data = json!({
            "title": title,
            "end": self.now,
            "failure": self.failure,
            "failedRegion": failure.lines().next().and_then(first_region_id),
            "hasEncodedKeys": self.has_encoded_keys,
            "omittedMessages": self.omitted_messages,
            "categories": Category::NAMES,
            "strings": table.strings,
        });
        data["events"] = Value::Array(rows);
        data
    }
}
