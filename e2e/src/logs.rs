// SPDX-License-Identifier: Apache-2.0
//! Log excerpts for a failing test.
//!
//! A lab removes its logs when it stops, so they are printed at the failure. The test harness captures standard error,
//! and shows it only for a test that fails.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Once;

/// A lab can have hundreds of pods. Those that logged last are the most likely to matter.
const MAX_FILES: usize = 20;
/// How much of the end of a file is searched.
const MAX_BYTES: u64 = 1 << 20;
const LAST_LINES: usize = 15;
const EARLIER_WARNINGS: usize = 10;
const MAX_LINE_CHARS: usize = 600;

/// The levels in the mesh's JSON and text formats, and in etcd's.
const WARNING_MARKERS: [&str; 4] = [
    r#""level":"warn""#,
    r#""level":"error""#,
    "\twarn\t",
    "\terror\t",
];

thread_local! {
    /// The log directory of the lab that this thread's test uses.
    static LAB_LOGS: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

/// From now on, a panic or a timeout on this thread prints the logs in `directory`.
pub(crate) fn print_on_failure(directory: PathBuf) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            print_lab_logs();
            previous(panic);
        }));
    });

    LAB_LOGS.set(Some(directory));
}

/// Prints the logs of this thread's lab, if it has one.
pub(crate) fn print_lab_logs() {
    // The thread may be exiting.
    if let Ok(Some(directory)) = LAB_LOGS.try_with(|directory| directory.borrow().clone()) {
        eprint!("{}", excerpts(&directory));
    }
}

/// The last lines and the earlier warnings of each file named `log` or `*.log` in a directory.
pub fn excerpts(directory: &Path) -> String {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files: Vec<_> = entries
        .map(|entry| entry.path())
        .filter(|path| is_log(path))
        .collect();
    files.sort_by_cached_key(|path| Reverse(path.metadata().and_then(|file| file.modified()).ok()));
    files.truncate(MAX_FILES);
    files.sort();

    let mut text = String::new();
    for file in files {
        let end = read_end(&file).unwrap_or_else(|error| format!("(unreadable: {error})"));
        if !end.is_empty() {
            text += &format!("--- {}\n{}", file.display(), excerpt(&end));
        }
    }
    text
}

fn is_log(path: &Path) -> bool {
    path.extension().or(path.file_name()) == Some("log".as_ref())
}

fn read_end(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(MAX_BYTES);
    file.seek(SeekFrom::Start(start))?;

    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn excerpt(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let (earlier, last) = lines.split_at(lines.len().saturating_sub(LAST_LINES));

    let is_warning = |line: &&str| WARNING_MARKERS.iter().any(|marker| line.contains(marker));
    let warnings: Vec<&str> = earlier.iter().copied().filter(is_warning).collect();
    let warnings = &warnings[warnings.len().saturating_sub(EARLIER_WARNINGS)..];

    let mut text = String::new();
    for line in warnings.iter().chain(last) {
        text.extend(line.chars().take(MAX_LINE_CHARS));
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_warning_precedes_the_last_lines() {
        let warning = "now\twarn\txds\tno connection\n";
        let recent = "now\tinfo\taccess\trecent\n".repeat(LAST_LINES);
        let log = format!("{warning}now\tinfo\taccess\told\n{recent}");

        assert_eq!(excerpt(&log), format!("{warning}{recent}"));
    }

    #[test]
    fn only_logs_with_content_are_shown() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        fs::write(path("log"), "first\n").unwrap();
        fs::write(path("ztunnel.log"), "second").unwrap();
        fs::write(path("empty.log"), "").unwrap();
        fs::write(path("token"), "secret").unwrap();

        let expected = format!(
            "--- {}\nfirst\n--- {}\nsecond\n",
            path("log").display(),
            path("ztunnel.log").display()
        );
        assert_eq!(excerpts(directory.path()), expected);
    }
}
