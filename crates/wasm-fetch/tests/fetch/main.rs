// SPDX-License-Identifier: Apache-2.0
//! Fetches from files and from servers that the tests start on loopback.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod downloads;
mod files;
mod images;
mod server;

use std::io::Write as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_client::Connector;
use rustls::RootCertStore;
use wasm_fetch::{Config, FetchError, Fetcher, Source};

const LIMIT: usize = 64 << 10;

/// The guard of these tests rejects every address but 127.0.0.1.
const FORBIDDEN_IP: &str = "127.0.0.2";

fn config() -> Config {
    let guard = |ip| (ip != IpAddr::from([127, 0, 0, 1])).then(|| "guarded".to_owned());
    Config {
        connector: Connector {
            guard: Box::new(guard),
            roots: Some(Arc::new(RootCertStore::empty())),
            ..Connector::direct(Duration::from_secs(60))
        },
        attempts: 1,
        deadline: Duration::from_secs(120),
        max_module_bytes: LIMIT,
        max_cache_bytes: LIMIT,
    }
}

fn fetcher_with(change: impl FnOnce(&mut Config)) -> Fetcher {
    let mut config = config();
    change(&mut config);
    Fetcher::new(config)
}

fn source(url: &str) -> Source {
    Source {
        url: url.to_owned(),
        ..Source::default()
    }
}

fn pinned(url: &str, sha256: &str) -> Source {
    Source {
        sha256: Some(sha256.to_owned()),
        ..source(url)
    }
}

async fn bytes(fetcher: &Fetcher, source: &Source) -> Result<Vec<u8>, FetchError> {
    Ok(fetcher.fetch(source).await?.bytes.into())
}

fn module(mark: &str) -> Vec<u8> {
    [b"\0asm\x01\0\0\0", mark.as_bytes()].concat()
}

fn module_of_size(size: usize) -> Vec<u8> {
    module(&"x".repeat(size - 8))
}

fn sha256(bytes: &[u8]) -> String {
    let digest = digest::digest(&digest::SHA256, bytes);
    digest.as_ref().iter().map(|b| format!("{b:02x}")).collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn tar(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, *content).unwrap();
    }
    archive.into_inner().unwrap()
}
