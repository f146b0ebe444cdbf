// SPDX-License-Identifier: Apache-2.0
//! The CA's certificates and key before validation, read from a directory or a Secret.
//!
//! Holds the bytes by file name, with their location, so that validation errors can name the file or key to fix.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use cluster::k8s_openapi::ByteString;
use cluster::k8s_openapi::api::core::v1::Secret;
use cluster::kinds::{self, linkerd};
use zeroize::Zeroizing;

use super::{CaError, chain};

const MAX_FILE_BYTES: u64 = 1 << 20;
/// The file or Secret key of the revocation lists, as in Istio.
pub const CRL_FILE: &str = "ca-crl.pem";
/// The Secret of a plugged-in CA (Istio page "Plug in CA Certificates").
pub const PLUGGED_IN_SECRET: &str = "cacerts";
/// The Secret of the self-signed root, as in Istio.
pub(crate) const SELF_SIGNED_SECRET: &str = "istio-ca-secret";
/// The key that marks a self-signed root that Istio was configured to store in `cacerts`.
const GENERATED_KEY: &str = "istio-generated";

/// Where a CA's material is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CaLocation {
    Directory(PathBuf),
    Secret {
        namespace: String,
        name: String,
    },
    /// Linkerd's issuer Secret and its ConfigMap of trust anchors.
    Linkerd {
        namespace: String,
    },
}

impl CaLocation {
    /// Describes the location of one file or Secret key, for error messages.
    pub(crate) fn describe(&self, file: &str) -> String {
        match self {
            Self::Directory(directory) => directory.join(file).display().to_string(),
            Self::Linkerd { namespace } if file == linkerd::TRUST_ROOTS_KEY => {
                let name = linkerd::TRUST_ROOTS_CONFIG_MAP;
                format!("ConfigMap {namespace}/{name}, key {file}")
            }
            Self::Secret { .. } | Self::Linkerd { .. } => format!("{self}, key {file}"),
        }
    }
}

impl fmt::Display for CaLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(directory) => directory.display().fmt(f),
            Self::Secret { namespace, name } => write!(f, "Secret {namespace}/{name}"),
            Self::Linkerd { namespace } => {
                write!(f, "Secret {namespace}/{}", linkerd::ISSUER_SECRET)
            }
        }
    }
}

/// The unvalidated files of a CA.
#[derive(Clone, PartialEq, Eq)]
pub struct CaMaterial {
    pub(crate) location: CaLocation,
    files: BTreeMap<String, Zeroizing<Vec<u8>>>,
    /// Why [`CRL_FILE`] cannot be read. That does not make the CA unusable.
    pub(crate) crl_error: Option<String>,
}

/// Omits the contents, which are secret.
impl fmt::Debug for CaMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CaMaterial({})", self.location)
    }
}

impl CaMaterial {
    /// Reads those CA files that exist in a directory.
    ///
    /// # Errors
    /// A file is unreadable or too large.
    pub fn from_directory(directory: &Path) -> Result<Self, CaError> {
        let mut files = BTreeMap::new();
        for path in chain::files(directory) {
            let bytes = read(&path).map_err(|error| CaError::Io {
                location: path.display().to_string(),
                error,
            })?;
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            files.extend(bytes.map(|bytes| (name.into_owned(), bytes)));
        }

        let crl = read(&directory.join(CRL_FILE));
        let crl_error = crl.as_ref().err().map(ToString::to_string);
        files.extend(crl.ok().flatten().map(|bytes| (CRL_FILE.to_owned(), bytes)));
        Ok(Self {
            location: CaLocation::Directory(directory.to_owned()),
            files,
            crl_error,
        })
    }

    /// Takes a Secret's data. Empty values, which Istio writes, count as absent. The API server limits the size.
    pub fn from_secret(namespace: &str, name: &str, secret: Secret) -> Self {
        let data = secret.data.unwrap_or_default().into_iter();
        let files = data.map(|(name, bytes)| (name, Zeroizing::new(bytes.0)));
        Self {
            location: CaLocation::Secret {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            },
            files: files.filter(|(_, bytes)| !bytes.is_empty()).collect(),
            crl_error: None,
        }
    }

    /// As [`Self::from_secret`], and completes a self-signed root as Istio stores it.
    pub fn from_ca_secret(namespace: &str, name: &str, secret: Secret) -> Self {
        let is_generated = secret
            .data
            .as_ref()
            .is_some_and(|data| data.contains_key(GENERATED_KEY));
        let material = Self::from_secret(namespace, name, secret);
        if is_generated || name == SELF_SIGNED_SECRET {
            material.or_self_signed()
        } else {
            material
        }
    }

    /// Takes Linkerd's issuer, in either scheme, and its trust anchors.
    pub fn from_linkerd(namespace: &str, issuer: &kinds::Secret, anchors: &str) -> Self {
        let values = issuer.keys().into_iter();
        let values = values.filter_map(|key| Some((key, issuer.get(key)?)));
        let files = values.chain([(linkerd::TRUST_ROOTS_KEY, anchors.to_owned())]);
        let files = files.map(|(key, text)| (key.to_owned(), Zeroizing::new(text.into_bytes())));
        Self {
            location: CaLocation::Linkerd {
                namespace: namespace.to_owned(),
            },
            files: files.collect(),
            crl_error: None,
        }
    }

    /// Defaults missing roots and chain to the signing certificate itself.
    #[must_use]
    pub fn or_self_signed(mut self) -> Self {
        if let Some(cert) = self.files.get(chain::ISTIO.certificate).cloned() {
            let optional = [Some(chain::ISTIO.roots), chain::ISTIO.chain];
            for file in optional.into_iter().flatten() {
                self.files
                    .entry(file.to_owned())
                    .or_insert_with(|| cert.clone());
            }
        }
        self
    }

    /// The signer of this CA with other roots, under Istio's file names.
    pub(crate) fn with_roots(&self, roots: &str) -> Self {
        let (own, istio) = (chain::FileNames::of(self), &chain::ISTIO);
        let file = |name| self.file(name).unwrap_or_default().to_vec();
        let files = [
            (Some(istio.certificate), file(own.certificate)),
            (Some(istio.key), file(own.key)),
            (istio.chain, file(own.chain.unwrap_or(own.certificate))),
            (Some(istio.roots), roots.into()),
        ];
        let files = files.into_iter();
        let files =
            files.filter_map(|(name, bytes)| Some((name?.to_owned(), Zeroizing::new(bytes))));
        Self {
            files: files.collect(),
            ..self.clone()
        }
    }

    /// The reverse of [`Self::from_secret`].
    pub fn to_secret(&self, name: &str) -> Secret {
        let files = self.files.iter();
        let data = files.map(|(name, bytes)| (name.clone(), ByteString(bytes.to_vec())));
        let mut secret = Secret {
            data: Some(data.collect()),
            ..Secret::default()
        };
        secret.metadata.name = Some(name.to_owned());
        secret
    }

    pub(crate) fn file(&self, name: &str) -> Option<&[u8]> {
        self.files.get(name).map(|bytes| bytes.as_slice())
    }
}

/// Reads a file, if it exists.
fn read(path: &Path) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.len() > MAX_FILE_BYTES => {
            Err(io::Error::other("larger than 1 MiB"))
        }
        Ok(_) => Ok(Some(Zeroizing::new(fs::read(path)?))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use cluster::k8s_openapi::ByteString;
    use spiffe::TrustDomain;

    use super::super::{Ca, CertLifetimes, store};
    use super::*;

    /// The Secret of a self-signed root, without the given keys.
    fn stored(without: &[&str]) -> CaMaterial {
        let files = store::self_signed(&TrustDomain::default(), SystemTime::now()).unwrap();
        let files = files.iter().filter(|(name, _)| !without.contains(name));
        let data = files.map(|(name, text)| {
            let bytes = ByteString(text.as_bytes().to_vec());
            ((*name).to_owned(), bytes)
        });
        let secret = Secret {
            data: Some(data.collect()),
            ..Secret::default()
        };
        CaMaterial::from_secret("istio-system", "istio-ca-secret", secret)
    }

    #[test]
    fn a_self_signed_root_needs_no_more_than_its_certificate_and_key() {
        for without in [&[][..], &["root-cert.pem", "cert-chain.pem", "key.pem"]] {
            let material = stored(without).or_self_signed();
            let ca = Ca::load(&material, CertLifetimes::default()).unwrap();
            let cert = material.file("ca-cert.pem").unwrap();
            let roots = ca.root_bundle_pem().replace("\r\n", "\n");
            assert_eq!(roots.as_bytes(), cert);
        }
    }

    #[test]
    fn errors_name_the_secret_and_the_missing_key() {
        let check = |material: CaMaterial, expected: &str| {
            let error = Ca::load(&material, CertLifetimes::default()).unwrap_err();
            assert_eq!(error.to_string(), expected);
        };
        let secret = "the CA in Secret istio-system/istio-ca-secret is incomplete";
        check(stored(&[]), &format!("{secret}: cert-chain.pem is missing"));
        check(
            stored(&["ca-key.pem"]).or_self_signed(),
            &format!("{secret}: ca-key.pem is missing"),
        );
        check(
            stored(&["ca-cert.pem"]).or_self_signed(),
            &format!("{secret}: ca-cert.pem is missing"),
        );
    }
}
