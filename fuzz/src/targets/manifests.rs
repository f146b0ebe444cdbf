// SPDX-License-Identifier: Apache-2.0
//! Fuzzes YAML and JSON manifests, and the overlay of a status file on them.

use std::path::Path;

pub(crate) fn run(data: &[u8]) {
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    match mode {
        0 => _ = cluster::fuzzing::manifests(text, false),
        1 => _ = cluster::fuzzing::manifests(text, true),
        _ => {
            // The status file's path, its contents, then the manifests.
            let mut rest = text.splitn(3, '\n');
            let (path, status) = (
                rest.next().unwrap_or_default(),
                rest.next().unwrap_or_default(),
            );
            let objects = cluster::fuzzing::manifests(rest.next().unwrap_or_default(), false);
            cluster::fuzzing::status(Path::new(path), status, &objects);
        }
    }
}
