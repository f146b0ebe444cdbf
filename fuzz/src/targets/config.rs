// SPDX-License-Identifier: Apache-2.0
//! Fuzzes ztunnel's environment (NAME=VALUE lines, up to an empty line) and the mesh configuration file.

use ztunnel::config::{Config, ConfigSources};

pub(crate) fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let (environment, file) = text.split_once("\n\n").unwrap_or((text, ""));
    let variables = environment
        .split('\n')
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let sources = ConfigSources {
        variables,
        mesh_config: Some(file.to_owned()).filter(|file| !file.is_empty()),
        cpus: 2,
    };
    if let Err(invalid) = Config::from_sources(&sources) {
        assert!(!invalid.errors.is_empty());
    }
}
