// SPDX-License-Identifier: Apache-2.0
//! Cache of rustls client configurations, with certificates and keys that are reloaded from files.
//!
//! A [`TlsSettings`] value maps to the same configuration while its files are unchanged, so that sessions can be
//! resumed. Only the parsed signing key is kept; the raw key bytes are zeroized. Errors never include file contents.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read as _;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA256};
use identity::validation::ExternalTrust;
use l7_rules::traffic::tls::{CaSource, ClientCertFiles, TlsSettings};
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use zeroize::Zeroizing;

use super::verifier::{AnyServer, SanVerifier};
use crate::client_key::certified_key;

/// How long a loaded configuration and a load failure are cached.
const CACHE_TTL: Duration = Duration::from_secs(30);
const FAILURE_TTL: Duration = Duration::from_secs(1);

const MAX_ENTRIES: usize = 1024;
const MAX_FILE_BYTES: u64 = 1 << 20;

type ConfigResult = Result<Arc<ClientConfig>, Arc<str>>;

/// Recently used client configurations.
#[derive(Default)]
pub struct TlsConfigCache(Mutex<HashMap<TlsSettings, CacheEntry>>);

struct CacheEntry {
    result: ConfigResult,
    digest: [u8; 32],
    expires: Instant,
}

/// The contents of the configured files. The key is zeroized on drop.
#[derive(Default)]
struct FileContents {
    ca: Option<Vec<u8>>,
    client_cert: Option<(Vec<u8>, Zeroizing<Vec<u8>>)>,
}

impl TlsConfigCache {
    /// Returns the client configuration for a waypoint in `namespace`.
    ///
    /// # Errors
    /// The files are unusable, or the client certificate is restricted to another namespace.
    pub(super) async fn get(
        &self,
        tls: &TlsSettings,
        namespace: &str,
    ) -> Result<Arc<ClientConfig>, String> {
        if let Some(owner) = tls.client_cert.as_ref().map(|files| &files.namespace)
            && !owner.is_empty()
            && **owner != *namespace
        {
            return Err(format!(
                "its rule is in namespace {owner}, and only waypoints in that namespace may present its client certificate"
            ));
        }
        let now = Instant::now();
        let cached = |cached: &HashMap<TlsSettings, CacheEntry>| {
            let entry = cached.get(tls).filter(|entry| now < entry.expires)?;
            Some(entry.result.clone())
        };
        if let Some(result) = cached(&self.0.lock()) {
            return result.map_err(|reason| reason.to_string());
        }
        let settings = tls.clone();
        let reading = tokio::task::spawn_blocking(move || FileContents::read(&settings));
        let loaded = reading.await.unwrap_or_else(|error| Err(error.to_string()));
        let mut cache = self.0.lock();
        let (result, digest): (ConfigResult, _) = match loaded {
            Err(reason) => (Err(reason.into()), [0; 32]),
            Ok(contents) => {
                let digest = contents.digest();
                let unchanged = cache.get(tls).filter(|entry| entry.digest == digest);
                let unchanged = unchanged.and_then(|entry| entry.result.clone().ok());
                let result = match unchanged {
                    Some(config) => Ok(config),
                    None => build(tls, &contents).map(Arc::new).map_err(Arc::from),
                };
                (result, digest)
            }
        };
        if cache.len() >= MAX_ENTRIES {
            cache.retain(|_, entry| now < entry.expires);
            // Evicted entries are reloaded on their next use.
            if cache.len() >= MAX_ENTRIES {
                cache.clear();
            }
        }
        let ttl = result.as_ref().map_or(FAILURE_TTL, |_| CACHE_TTL);
        let entry = CacheEntry {
            result: result.clone(),
            digest,
            expires: now + ttl,
        };
        cache.insert(tls.clone(), entry);
        result.map_err(|reason| reason.to_string())
    }
}

impl FileContents {
    fn read(tls: &TlsSettings) -> Result<Self, String> {
        let ca = match &tls.ca {
            CaSource::File(path) => Some(read_authorities(path)),
            CaSource::System | CaSource::Inline(_) | CaSource::Unverified => None,
        };
        let client_cert = tls.client_cert.as_ref().map(|client_cert| {
            let key = read_file(&client_cert.key).map(Zeroizing::new)?;
            Ok::<_, String>((read_file(&client_cert.chain)?, key))
        });
        Ok(Self {
            ca: ca.transpose()?,
            client_cert: client_cert.transpose()?,
        })
    }

    /// A digest for detecting changes.
    fn digest(&self) -> [u8; 32] {
        let mut digest = Context::new(&SHA256);
        let client_cert = self.client_cert.as_ref();
        let parts = [
            self.ca.as_deref(),
            client_cert.map(|(chain, _)| chain.as_slice()),
            client_cert.map(|(_, key)| key.as_slice()),
        ];
        for part in parts.into_iter().flatten() {
            digest.update(&(part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest.finish().as_ref());
        bytes
    }
}

/// Reads CA certificates. If they are those of a mounted Secret, its revocation lists follow.
fn read_authorities(path: &str) -> Result<Vec<u8>, String> {
    let mut pem = read_file(path)?;
    let beside = path
        .strip_suffix("/ca.crt")
        .map(|directory| format!("{directory}/ca.crl"));
    let Some(path) = beside.filter(|path| std::fs::exists(path).unwrap_or(true)) else {
        return Ok(pem);
    };

    let lists = read_file(&path)?;
    if !lists.is_empty() && CertificateRevocationListDer::from_pem_slice(&lists).is_err() {
        return Err(format!("file {path}: no revocation list in PEM found"));
    }
    pem.push(b'\n');
    pem.extend(lists);
    Ok(pem)
}

/// Reads a small regular file. Rejects FIFOs and devices, which could block or never end.
fn read_file(path: &str) -> Result<Vec<u8>, String> {
    let file_error = |cause: &dyn std::fmt::Display| format!("file {path}: {cause}");
    let metadata = std::fs::metadata(path).map_err(|error| file_error(&error))?;
    if !metadata.is_file() {
        return Err(file_error(&"not a regular file"));
    }
    let file = File::open(path).map_err(|error| file_error(&error))?;
    // Preallocate, because a reallocation would leave copies of a key in memory.
    let capacity = MAX_FILE_BYTES.min(metadata.len()) as usize + 1;
    let mut bytes = Zeroizing::new(Vec::with_capacity(capacity));
    let mut file = file.take(MAX_FILE_BYTES + 1);
    let read = file.read_to_end(&mut bytes);
    read.map_err(|error| file_error(&error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(file_error(&format_args!(
            "longer than {MAX_FILE_BYTES} bytes"
        )));
    }
    Ok(std::mem::take(&mut *bytes))
}

fn build(tls: &TlsSettings, contents: &FileContents) -> Result<ClientConfig, String> {
    let provider = identity::tls::public_provider();
    let trust = match (&tls.ca, &contents.ca) {
        (CaSource::File(path), Some(pem)) => {
            ExternalTrust::from_pem(pem).map_err(|error| format!("file {path}: {error}"))?
        }
        (CaSource::Inline(pem), _) => ExternalTrust::from_pem(pem.as_bytes())
            .map_err(|error| format!("inline CA certificates: {error}"))?,
        _ => ExternalTrust::public(system_roots()),
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = if tls.ca == CaSource::Unverified {
        let verifier = AnyServer(provider.signature_verification_algorithms);
        builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
    } else {
        let verifier = SanVerifier {
            trust,
            names: Arc::clone(&tls.names),
            algorithms: provider.signature_verification_algorithms,
        };
        builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
    };
    Ok(match (&tls.client_cert, &contents.client_cert) {
        (Some(files), Some((chain, key))) => {
            let client_cert = parse_certified_key(files, chain, key)?;
            builder
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::new(client_cert))))
        }
        _ => builder.with_no_client_auth(),
    })
}

/// Parses one or more PEM certificates.
fn parse_certificates(origin: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    // Discard the parser's error, which may quote the input.
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let parsed = parsed.map_err(|_| format!("{origin}: invalid PEM"))?;
    match parsed.is_empty() {
        true => Err(format!("{origin}: no certificate found")),
        false => Ok(parsed),
    }
}

fn parse_certified_key(
    files: &ClientCertFiles,
    chain: &[u8],
    key: &[u8],
) -> Result<CertifiedKey, String> {
    let path = &files.key;
    let certificates = parse_certificates(&format!("file {}", files.chain), chain)?;
    let key = PrivateKeyDer::from_pem_slice(key);
    let key = key.map_err(|_| format!("file {path}: no PEM private key found"))?;
    certified_key(certificates, key)
        .map_err(|error| format!("files {} and {path}: {error}", files.chain))
}

/// The system trust store. If it is empty, as in an image with only this binary, the bundled Mozilla roots are used.
pub fn system_roots() -> Arc<RootCertStore> {
    Arc::clone(&SYSTEM_ROOTS)
}

static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    let native = rustls_native_certs::load_native_certs();
    for error in &native.errors {
        tracing::warn!(%error, "failed to load some system CA certificates");
    }
    roots.add_parsable_certificates(native.certs);
    if roots.is_empty() {
        let bundled = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter();
        roots.add_parsable_certificates(bundled.cloned());
    }
    Arc::new(roots)
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_never_include_file_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
        std::fs::write(path("secret"), "-----BEGIN hush\nhush hush\n").unwrap();
        let check = |ca_path: &str, expected: &str| {
            let tls = TlsSettings::compile(&proto::waypoint::Tls {
                server_name: "a.example.com".into(),
                authorities: ca_path.to_owned(),
                ..Default::default()
            });
            let tls = tls.unwrap();
            let result = FileContents::read(&tls).and_then(|contents| build(&tls, &contents));
            let error = result.err().unwrap_or_default();
            assert!(
                error.contains(expected) && !error.contains("hush"),
                "{error}"
            );
        };
        check(&path("secret"), "invalid PEM");
        std::fs::write(path("empty"), "").unwrap();
        check(&path("empty"), "no certificate found");
        check(&path("none"), "No such file");
        check("/dev/zero", "not a regular file");
        let long = File::create(path("long")).unwrap();
        long.set_len(MAX_FILE_BYTES + 1).unwrap();
        check(&path("long"), "longer than");
    }
}
