// SPDX-License-Identifier: Apache-2.0
//! Fuzz targets by name. The `fuzzer` program runs one under libFuzzer; the tests replay each target's corpus.
// The targets pause tokio's clock. That feature must not reach the shipped programs through the workspace's features.
#![cfg(any(test, feature = "libfuzzer"))]

mod input;

/// Runs one input, and panics if an invariant does not hold.
pub type Target = fn(&[u8]);

macro_rules! targets {
    ($($name:ident),* $(,)?) => {
        mod targets {
            $(pub(crate) mod $name;)*
        }

        /// Every target, by the name of its file in `src/targets` and of its directory in `corpus`.
        pub const TARGETS: &[(&str, Target)] = &[$((stringify!($name), targets::$name::run)),*];

        #[cfg(test)]
        mod corpus_passes {
            $(
                #[test]
                fn $name() {
                    super::tests::replay(stringify!($name), super::targets::$name::run);
                }
            )*
        }
    };
}

targets![
    admin,
    capsules,
    certificate,
    cni,
    config,
    crl,
    csr,
    dns,
    engine_hpack,
    engine_records,
    engine_session,
    engine_settings,
    external_chain,
    handover,
    headers,
    local_config,
    manifests,
    neighbor,
    netlink,
    proxy_header,
    proxy_protocol,
    socks5,
    spiffe,
    token,
    translate,
    transport_header,
    tunnel_client,
    tunnel_server,
    wasm_host,
    waypoint_authorizer,
    waypoint_policy,
    waypoint_route,
    waypoint_stream,
    waypoint_token,
    xds,
    xds_stream,
    zds,
];

#[cfg(test)]
mod mutations;

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use super::{TARGETS, Target};

    fn entries(directory: &str) -> Vec<PathBuf> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
        let entries = std::fs::read_dir(&directory)
            .unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
        let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    }

    /// Runs each input of the corpus, whole and truncated at each eighth of its length.
    pub(super) fn replay(name: &str, target: Target) {
        let inputs = entries(&format!("corpus/{name}"));
        assert!(!inputs.is_empty(), "corpus/{name} is empty");
        for path in inputs {
            let input = std::fs::read(&path).unwrap();
            for eighths in 0..=8 {
                let length = input.len() * eighths / 8;
                println!("{}: the first {length} bytes", path.display());
                target(&input[..length]);
            }
        }
    }

    #[test]
    fn every_source_file_and_corpus_directory_belongs_to_a_target() {
        let names: Vec<_> = TARGETS.iter().map(|(name, _)| *name).collect();
        for directory in ["src/targets", "corpus"] {
            let paths = entries(directory);
            let found: Vec<_> = paths.iter().filter_map(|path| path.file_stem()).collect();
            assert_eq!(found, names, "{directory}");
        }
    }
}
