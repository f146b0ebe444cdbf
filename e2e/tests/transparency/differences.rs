// SPDX-License-Identifier: Apache-2.0
//! Compares observations with the manual's table of differences. Each difference must be listed, and each listed one must occur.

use std::collections::BTreeMap;

use super::fixture::Mode;

const MANUAL: &str = include_str!("../../../docs/application-behaviour.md");

/// What the applications saw, by the name of the observation.
pub(super) type Observations = BTreeMap<String, String>;

/// Whether a row of the table names this observation, path and mode. Its first cells are those three, in code spans.
fn is_listed(observation: &str, path: &str, mode: Mode) -> bool {
    MANUAL.lines().any(|line| {
        let [_, name, paths, modes, ..] = Vec::from_iter(line.split('|').map(str::trim))[..] else {
            return false;
        };
        name == format!("`{observation}`")
            && (paths == "all" || paths.contains(&format!("`{path}`")))
            && (modes == "no" || mode == Mode::Meshed)
    })
}

/// The unlisted differences between a mode and `plain`, and the listed ones that did not occur.
pub(super) fn unexpected(
    path: &str,
    mode: Mode,
    plain: &Observations,
    observed: &Observations,
) -> Vec<String> {
    let mut problems = Vec::new();
    for (name, expected) in plain {
        let actual = &observed[name];
        match (actual != expected, is_listed(name, path, mode)) {
            (true, false) => problems.push(format!(
                "{mode:?}, {path}, {name}:\n{actual}\n-- but without the mesh:\n{expected}"
            )),
            (false, true) => problems.push(format!(
                "{mode:?}, {path}, {name}: listed, but the same: {actual}"
            )),
            _ => {}
        }
    }
    problems
}
