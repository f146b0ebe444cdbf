// SPDX-License-Identifier: Apache-2.0
//! The inherent `impl` blocks of one type are in few files. A type that needs more has several jobs, and is split.
//!
//! The check reads formatted source text. If several types of a crate have one name, a block belongs to the one that is
//! declared nearest to it.

use std::collections::{BTreeMap, BTreeSet};

use super::{packages, rust_files};

const MAX_FILES: usize = 5;

/// Types of the proxies that are in more files, each with its crate and its number of files. A number may only fall.
const EXCEPTIONS: &[(&str, &str, usize)] = &[
    ("l7-proxy", "RequestContext", 9),
    ("ztunnel", "PodContext", 6),
];

/// The text of each source file, by its path.
type Sources = BTreeMap<String, String>;

/// A type, by its name and the file that declares it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Type<'s> {
    name: &'s str,
    file: &'s str,
}

#[test]
fn impl_blocks_of_a_type_are_in_at_most_five_files() {
    let mut violations = Vec::new();
    for package in packages() {
        let files = rust_files(&package.root.join("src")).into_iter();
        let sources = files
            .map(|file| {
                (
                    file.display().to_string(),
                    std::fs::read_to_string(&file).unwrap(),
                )
            })
            .collect();

        for (Type { name, .. }, files) in files_by_type(&sources) {
            let exception = EXCEPTIONS
                .iter()
                .find(|(owner, other, _)| *owner == package.name && *other == name);
            let is_allowed = exception.map_or(files.len() <= MAX_FILES, |(.., count)| {
                files.len() == *count
            });
            if !is_allowed {
                violations.push(format!(
                    "{}: {name} has impl blocks in {} files: {files:?}",
                    package.name,
                    files.len()
                ));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn blocks_are_counted_for_the_nearest_type_of_their_name() {
    let sources = [
        (
            "a.rs",
            "pub(crate) struct T<'a>;\nimpl<'a> T<'a> {\n}\nimpl T<'_> {\n}",
        ),
        (
            "a/one.rs",
            "impl<A: Into<Vec<u8>>> super::T<A>\nwhere\n{\n}",
        ),
        ("a/two.rs", "impl Default for T<'_> {\n}"),
        ("b.rs", "enum T {\n}\nimpl T {\n}"),
    ];
    let sources = sources
        .map(|(path, text)| (path.to_owned(), text.to_owned()))
        .into();

    let found: Vec<_> = files_by_type(&sources)
        .into_values()
        .map(Vec::from_iter)
        .collect();
    assert_eq!(found, [vec!["a.rs", "a/one.rs"], vec!["b.rs"]]);
}

fn files_by_type(sources: &Sources) -> BTreeMap<Type<'_>, BTreeSet<&str>> {
    let mut declarations = BTreeMap::<_, Vec<&str>>::new();
    for (file, text) in sources {
        for name in text.lines().filter_map(declared_type) {
            declarations.entry(name).or_default().push(file);
        }
    }

    let mut files = BTreeMap::<_, BTreeSet<&str>>::new();
    for (file, text) in sources {
        for name in text.lines().filter_map(implemented_type) {
            let shared_prefix = |other: &&str| {
                other
                    .chars()
                    .zip(file.chars())
                    .take_while(|(a, b)| a == b)
                    .count()
            };
            // A macro declares the types that have no declaration here.
            let nearest = declarations
                .get(name)
                .into_iter()
                .flatten()
                .copied()
                .max_by_key(shared_prefix);
            files
                .entry(Type {
                    name,
                    file: nearest.unwrap_or_default(),
                })
                .or_default()
                .insert(file);
        }
    }
    files
}

fn declared_type(line: &str) -> Option<&str> {
    let (before, rest) = line
        .split_once("struct ")
        .or_else(|| line.split_once("enum "))?;
    (before.is_empty() || before.starts_with("pub")).then(|| last_segment(rest))
}

/// The type of a line that starts an inherent `impl` block.
fn implemented_type(line: &str) -> Option<&str> {
    let header = line.strip_prefix("impl")?;
    if header.contains(" for ") {
        return None;
    }

    // The type follows the first space outside the generic parameters.
    let header_end = header.char_indices().scan(0, |depth, (index, c)| {
        let is_arrow = header[..index].ends_with('-');
        *depth += i32::from(c == '<') - i32::from(c == '>' && !is_arrow);
        Some((index, c, *depth))
    });
    let (start, ..) = header_end
        .into_iter()
        .find(|(_, c, depth)| *c == ' ' && *depth == 0)?;
    Some(last_segment(&header[start + 1..]))
}

/// The last segment of the path that `text` starts with.
fn last_segment(text: &str) -> &str {
    let path = text
        .split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':')
        .next()
        .unwrap_or_default();
    path.rsplit("::").next().unwrap_or_default()
}
