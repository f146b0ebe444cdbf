// SPDX-License-Identifier: Apache-2.0
//! The top-level modules of a crate import each other without a cycle. Tests count too.
//!
//! The check reads formatted source text. It follows `crate::` and `super::` paths, and the names that the crate root
//! imports or re-exports, except by glob.

use std::collections::{BTreeMap, BTreeSet};

use super::{packages, rust_files};

/// The text of each source file, by its path below `src`.
type Sources = BTreeMap<String, String>;

/// For each top-level module, the others that it imports, each with a file that does so.
type Imports<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>;

#[test]
fn top_level_modules_have_no_import_cycle() {
    let mut found = Vec::new();
    for package in packages() {
        let src = package.root.join("src");
        let sources = rust_files(&src).into_iter().map(|file| {
            let text = std::fs::read_to_string(&file).unwrap();
            (file.strip_prefix(&src).unwrap().display().to_string(), text)
        });
        let cycles = cyclic_imports(&sources.collect());
        found.extend(
            cycles
                .iter()
                .map(|line| format!("{}: {line}", package.name)),
        );
    }
    assert!(found.is_empty(), "import cycles:\n{}", found.join("\n"));
}

#[test]
fn cycle_is_found_through_every_form_of_path() {
    // `b` imports `a` through `c`, so any import of `b` in `a` closes a cycle.
    for (file, text, is_cycle) in [
        ("a.rs", "use crate::b::B;", true),
        ("a.rs", "fn f() { crate::b::f() }", true),
        ("a.rs", "use crate::{\n    d::{D, E},\n    b,\n};", true),
        ("a.rs", "use crate::Renamed;", true),
        ("a.rs", "use crate::{B, d};", true),
        ("a.rs", "use super::b::B;", true),
        ("a/mod.rs", "use super::{b, d};", true),
        ("a/inner.rs", "use super::super::b;", true),
        ("a.rs", "mod tests {\n    use super::super::b;\n}", true),
        ("a.rs", "mod tests {\n}\nuse super::b;", true),
        ("a.rs", "mod tests {\n    use super::b;\n}", false),
        ("a/inner.rs", "use super::b;", false),
        ("a.rs", "use crate::{a::b, d::{b, c}};", false),
        ("a.rs", "use other_crate::b;", false),
        ("a.rs", "/// See [`crate::b`].", false),
    ] {
        let sources = [
            ("lib.rs", "pub use self::b::{B, Other as Renamed};"),
            ("b.rs", "use crate::c;"),
            ("c.rs", "use crate::a;"),
            ("d.rs", ""),
            (file, text),
        ];
        let sources = sources.map(|(path, text)| (path.to_owned(), text.to_owned()));
        let found = cyclic_imports(&sources.into());
        let expected = if is_cycle { 3 } else { 0 };
        assert_eq!(found.len(), expected, "{file}: {text}: {found:?}");
    }
}

/// Describes each import that is part of a cycle.
fn cyclic_imports(sources: &Sources) -> Vec<String> {
    let imports = imports(sources);
    let mut found = Vec::new();
    for (module, imported) in &imports {
        for (other, file) in imported {
            if reachable(&imports, other).contains(module) {
                found.push(format!("{module} -> {other} (src/{file})"));
            }
        }
    }
    found
}

fn reachable<'a>(imports: &Imports<'a>, start: &'a str) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        if seen.insert(module) {
            pending.extend(imports[module].keys());
        }
    }
    seen
}

fn imports(sources: &Sources) -> Imports<'_> {
    let files = sources.iter().filter_map(|(file, text)| {
        let path = file.trim_end_matches(".rs").trim_end_matches("/mod");
        let module = path.split('/').next()?;
        let is_root = ["lib", "main", "bin"].contains(&module);
        (!is_root).then_some((file, module, path.split('/').count(), text))
    });
    let modules: BTreeSet<_> = files.clone().map(|(_, module, ..)| module).collect();
    let root = sources.get("lib.rs").or(sources.get("main.rs"));
    let mut owners = root_imports(root.map_or("", String::as_str));
    owners.retain(|_, module| modules.contains(module));
    owners.extend(modules.iter().map(|module| (*module, *module)));

    let mut imports = Imports::new();
    for (file, module, depth, text) in files {
        let names = root_names_used(text, depth);
        let others = names.iter().filter_map(|name| owners.get(name).copied());
        let others = others.filter(|other| *other != module);
        let imported = imports.entry(module).or_default();
        imported.extend(others.map(|other| (other, file.as_str())));
    }
    imports
}

/// The names that the `use` items of the crate root declare, each with the first segment of its path.
fn root_imports(text: &str) -> BTreeMap<&str, &str> {
    let mut owners = BTreeMap::new();
    for (offset, line) in code_lines(text) {
        let prefixes = ["use ", "pub use ", "pub(crate) use "];
        let Some(prefix) = prefixes.iter().find(|prefix| line.starts_with(**prefix)) else {
            continue;
        };
        let (path, _) = text[offset + prefix.len()..].split_once(';').unwrap();
        let path = path.trim_start_matches("crate::");
        let module = identifier(path.trim_start_matches("self::"));
        for item in path.split([',', '}']) {
            let name = item.trim_end().rsplit(|c| !is_identifier(c)).next();
            owners.extend(name.filter(|name| !name.is_empty()).zip(Some(module)));
        }
    }
    owners
}

/// The names that a file takes from the crate root. Its module is `depth` levels below the root.
fn root_names_used(text: &str, depth: usize) -> Vec<&str> {
    let mut names = Vec::new();
    // The indentation of each inline module that is open.
    let mut inline_modules = Vec::new();
    for (offset, line) in code_lines(text) {
        let indentation = line.len() - line.trim_start().len();
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [.., "mod", _, "{"] => inline_modules.push(indentation),
            ["}"] if inline_modules.last() == Some(&indentation) => _ = inline_modules.pop(),
            _ => {}
        }
        let parents = "super::".repeat(depth + inline_modules.len());
        for root in ["crate::", &parents] {
            for (start, _) in line.match_indices(root) {
                if !line[..start].ends_with(is_identifier) {
                    names.extend(first_segments(&text[offset + start + root.len()..]));
                }
            }
        }
    }
    names
}

/// The first segment of a path, or of each path in a `{..}` group.
fn first_segments(text: &str) -> Vec<&str> {
    if !text.starts_with('{') {
        return vec![identifier(text)];
    }
    let mut segments = Vec::new();
    let mut depth = 0;
    for (index, delimiter) in text.match_indices(['{', ',', '}']) {
        depth += i32::from(delimiter == "{") - i32::from(delimiter == "}");
        match depth {
            0 => break,
            1 if delimiter != "}" => segments.push(identifier(text[index + 1..].trim_start())),
            _ => {}
        }
    }
    segments
}

/// The offset of each line, and its text without a comment.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.split_inclusive('\n').scan(0, |next, line| {
        let offset = std::mem::replace(next, *next + line.len());
        Some((offset, line.split("//").next()?))
    })
}

/// The identifier that `text` starts with.
fn identifier(text: &str) -> &str {
    text.split(|c| !is_identifier(c)).next().unwrap_or_default()
}

fn is_identifier(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}
