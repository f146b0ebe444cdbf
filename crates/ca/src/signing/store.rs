// SPDX-License-Identifier: Apache-2.0
//! Creates the self-managed root and intermediate CA once, and stores them on disk.
//!
//! ```text
//! <state>/ca/          0700, created atomically
//!   root-cert.pem      ten years
//!   root-key.pem       0600; signs intermediates only
//!   ca-cert.pem        the intermediate that signs workloads
//!   ca-key.pem         0600
//!   cert-chain.pem     ca-cert.pem and root-cert.pem
//! ```
//!
//! An existing directory is never regenerated: that would break every client that trusts the old root.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384,
};
use spiffe::TrustDomain;
use zeroize::Zeroizing;

use super::{CLOCK_SKEW, CaError, serial};

const CA_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 60 * 60);

/// Returns the directory with the CA's files, creating it if it does not exist.
///
/// # Errors
/// It cannot be created.
pub fn open_or_create(
    state: &Path,
    trust_domain: &TrustDomain,
    now: SystemTime,
) -> Result<PathBuf, CaError> {
    let directory = state.join("ca");
    if directory.exists() {
        return Ok(directory);
    }
    let files = generate(trust_domain, now).map_err(CaError::Create)?;
    let temporary = state.join(format!(".ca.{}", std::process::id()));
    fs::create_dir_all(state).map_err(io_error(state))?;
    // Left over from an interrupted start with the same process id.
    if temporary.exists() {
        fs::remove_dir_all(&temporary).map_err(io_error(&temporary))?;
    }
    if let Err(error) = write_files(&temporary, &files) {
        // Do not leave a partial CA, with private keys, behind.
        let _best_effort = fs::remove_dir_all(&temporary);
        return Err(error);
    }
    match fs::rename(&temporary, &directory) {
        Ok(()) => sync(state).map_err(io_error(state))?,
        // Another process was faster: use its root.
        Err(_) if directory.exists() => {
            fs::remove_dir_all(&temporary).map_err(io_error(&temporary))?
        }
        Err(error) => {
            return Err(io_error(&directory)(error));
        }
    }
    tracing::info!(directory = %directory.display(), %trust_domain, "created a self-signed root certificate");
    Ok(directory)
}

/// Adds the path to an I/O error.
fn io_error(path: &Path) -> impl FnOnce(io::Error) -> CaError {
    let location = path.display().to_string();
    move |error| CaError::Io { location, error }
}

/// Creates the directory and writes the files.
fn write_files(directory: &Path, files: &[NamedFile]) -> Result<(), CaError> {
    fs::DirBuilder::new()
        .mode(0o700)
        .create(directory)
        .map_err(io_error(directory))?;
    for (name, mode, text) in files {
        let path = directory.join(name);
        write(&path, *mode, text.as_bytes()).map_err(io_error(&path))?;
    }
    sync(directory).map_err(io_error(directory))
}

fn write(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

type NamedFile = (&'static str, u32, Zeroizing<String>);

fn generate(trust_domain: &TrustDomain, now: SystemTime) -> Result<[NamedFile; 5], rcgen::Error> {
    let root_key = Zeroizing::new(KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384)?);
    let unconstrained = BasicConstraints::Unconstrained;
    let root_params = params(trust_domain, "Root CA", unconstrained, now);
    let root = root_params.self_signed(&*root_key)?;

    let key = Zeroizing::new(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?);
    let leaves_only = BasicConstraints::Constrained(0);
    let intermediate = params(trust_domain, "Intermediate CA", leaves_only, now)
        .signed_by(&*key, &Issuer::from_params(&root_params, &*root_key))?;

    let secret = |key: &KeyPair| Zeroizing::new(key.serialize_pem());
    Ok([
        ("root-key.pem", 0o600, secret(&root_key)),
        ("ca-key.pem", 0o600, secret(&key)),
        ("root-cert.pem", 0o644, root.pem().into()),
        ("ca-cert.pem", 0o644, intermediate.pem().into()),
        (
            "cert-chain.pem",
            0o644,
            (intermediate.pem() + &root.pem()).into(),
        ),
    ])
}

/// A root that signs workload certificates directly, in Istio's layout, so that either control plane can use it. For a
/// Secret, where all keys are stored together and an intermediate would protect nothing.
pub(crate) fn self_signed(
    trust_domain: &TrustDomain,
    now: SystemTime,
) -> Result<[(&'static str, Zeroizing<String>); 5], rcgen::Error> {
    let key = Zeroizing::new(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?);
    let constraints = BasicConstraints::Unconstrained;
    let root = params(trust_domain, "Root CA", constraints, now).self_signed(&*key)?;
    let empty = || Zeroizing::new(String::new());
    Ok([
        ("ca-cert.pem", root.pem().into()),
        ("ca-key.pem", Zeroizing::new(key.serialize_pem())),
        ("cert-chain.pem", empty()),
        ("key.pem", empty()),
        ("root-cert.pem", root.pem().into()),
    ])
}

fn params(
    trust_domain: &TrustDomain,
    role: &str,
    constraints: BasicConstraints,
    now: SystemTime,
) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + CA_LIFETIME).into();
    params.serial_number = Some(serial());
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, trust_domain.as_str());
    params.distinguished_name.push(DnType::CommonName, role);
    params.is_ca = IsCa::Ca(constraints);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    params.use_authority_key_identifier_extension = true;
    params
}
