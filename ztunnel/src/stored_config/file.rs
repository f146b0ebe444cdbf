// SPDX-License-Identifier: Apache-2.0
//! The file of a machine's stored configuration, and the conditions under which it is used. No I/O.
//!
//! ```text
//!  "culvert-config\n" │ version (u32) │ XXH64 of the rest (u64) │ Contents (protobuf)        numbers are big-endian
//! ```
//! Resources keep the bytes that the control plane sent, so another release decodes them as it would a response.

use std::time::{Duration, SystemTime};

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use proto::ads::DeltaDiscoveryResponse;
use xxhash_rust::xxh64::xxh64;

const MAGIC: &[u8] = b"culvert-config\n";
/// Changes when an older reader would misread the contents. A new field needs no new version.
const VERSION: u32 = 1;
/// How far the clock may have been set back since the file was written.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Contents {
    #[prost(message, required, tag = "1")]
    pub origin: Origin,
    /// When the resources were last known to be the control plane's, in seconds since 1970.
    #[prost(uint64, tag = "2")]
    pub confirmed: u64,
    /// One for each type.
    #[prost(message, repeated, tag = "3")]
    pub responses: Vec<DeltaDiscoveryResponse>,
}

/// For whom and by which mesh a configuration was made.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Origin {
    /// `NAMESPACE/NAME/SERVICE_ACCOUNT`.
    #[prost(string, tag = "1")]
    pub workload: String,
    #[prost(string, tag = "2")]
    pub cluster: String,
    #[prost(string, tag = "3")]
    pub network: String,
    /// A hash of each root of the control plane. They tell meshes apart whose clusters have the default name.
    #[prost(fixed64, repeated, tag = "4")]
    pub roots: Vec<u64>,
}

/// Why the contents of a file are not used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unusable {
    #[error("it is damaged")]
    Damaged,
    #[error("it has the format version {0}, and this release reads {VERSION}")]
    Version(u32),
    #[error("it is for the {field} {stored:?}, not {expected:?}")]
    Foreign {
        field: &'static str,
        stored: String,
        expected: String,
    },
    #[error("it is from a mesh with other root certificates")]
    ForeignRoots,
    #[error("it is {}s old, and STORED_CONFIG_MAX_AGE is {max_age:?}", age.as_secs())]
    TooOld { age: Duration, max_age: Duration },
    #[error("its age is unknown, because this machine's clock is earlier than when it was written")]
    FromTheFuture,
}

impl Contents {
    pub(super) fn new(
        origin: Origin,
        confirmed: SystemTime,
        responses: Vec<DeltaDiscoveryResponse>,
    ) -> Self {
        let since_epoch = confirmed
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        Self {
            origin,
            confirmed: since_epoch.as_secs(),
            responses,
        }
    }

    pub(super) fn confirmed(&self) -> SystemTime {
        // No later than `SystemTime` can represent.
        let seconds = self.confirmed.min(i64::MAX as u64);
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    pub(super) fn to_file(&self) -> Vec<u8> {
        let body = self.encode_to_vec();
        let checksum = xxh64(&body, 0);
        [
            MAGIC,
            &VERSION.to_be_bytes(),
            &checksum.to_be_bytes(),
            &body,
        ]
        .concat()
    }

    pub(super) fn from_file(mut file: Bytes) -> Result<Self, Unusable> {
        if !file.starts_with(MAGIC) {
            return Err(Unusable::Damaged);
        }
        file.advance(MAGIC.len());

        let version = file.try_get_u32().map_err(|_| Unusable::Damaged)?;
        if version != VERSION {
            return Err(Unusable::Version(version));
        }
        let checksum = file.try_get_u64().map_err(|_| Unusable::Damaged)?;
        if checksum != xxh64(&file, 0) {
            return Err(Unusable::Damaged);
        }
        Self::decode(file).map_err(|_| Unusable::Damaged)
    }

    /// Whether the machine `own` may serve with these contents.
    pub(super) fn check(
        &self,
        own: &Origin,
        now: SystemTime,
        max_age: Duration,
    ) -> Result<(), Unusable> {
        let stored = &self.origin;
        for (field, stored, expected) in [
            ("workload", &stored.workload, &own.workload),
            ("cluster", &stored.cluster, &own.cluster),
            ("network", &stored.network, &own.network),
        ] {
            if stored != expected {
                return Err(Unusable::Foreign {
                    field,
                    stored: stored.clone(),
                    expected: expected.clone(),
                });
            }
        }

        // A rotation adds the new root before it removes the old one.
        let shares_a_root = stored.roots.iter().any(|root| own.roots.contains(root));
        if !shares_a_root && stored.roots != own.roots {
            return Err(Unusable::ForeignRoots);
        }

        match now.duration_since(self.confirmed()) {
            Ok(age) if age > max_age => Err(Unusable::TooOld { age, max_age }),
            Err(ahead) if ahead.duration() > MAX_CLOCK_SKEW => Err(Unusable::FromTheFuture),
            _ => Ok(()),
        }
    }
}

/// A hash of each certificate of a PEM bundle, whatever its line breaks.
pub(super) fn root_hashes(bundle: &str) -> Vec<u64> {
    let blocks = bundle.split("-----BEGIN CERTIFICATE-----").skip(1);
    let encoded = blocks.map(|block| {
        let body = block.split('-').next().unwrap_or_default();
        body.split_whitespace().collect::<String>()
    });
    encoded.map(|text| xxh64(text.as_bytes(), 0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn contents() -> Contents {
        let origin = Origin {
            workload: "shop/db-1/db".into(),
            cluster: "east".into(),
            network: "lan".into(),
            roots: vec![1, 2],
        };
        let response = DeltaDiscoveryResponse {
            type_url: "t".into(),
            ..DeltaDiscoveryResponse::default()
        };
        Contents::new(origin, SystemTime::UNIX_EPOCH + 1000 * HOUR, vec![response])
    }

    #[test]
    fn version_1_has_this_layout() {
        let body = b"\x0a\x2b\x0a\x0cshop/db-1/db\x12\x04east\x1a\x03lan\x22\x10\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\
                     \x10\x80\xdd\xdb\x01\x1a\x03\x22\x01t";
        let file = [
            &b"culvert-config\n\0\0\0\x01"[..],
            &xxh64(body, 0).to_be_bytes(),
            body,
        ]
        .concat();

        assert_eq!(contents().to_file(), file);
        assert_eq!(Contents::from_file(file.into()), Ok(contents()));
    }

    #[test]
    fn a_truncated_or_changed_file_is_refused() {
        let file = contents().to_file();
        for index in 0..file.len() {
            let truncated = Bytes::copy_from_slice(&file[..index]);
            assert_eq!(Contents::from_file(truncated), Err(Unusable::Damaged));

            let mut changed = file.clone();
            changed[index] ^= 1;
            assert!(Contents::from_file(changed.into()).is_err(), "byte {index}");
        }
    }

    #[test]
    fn another_version_is_named() {
        let file = Bytes::from_static(b"culvert-config\n\0\0\0\x02");
        assert_eq!(Contents::from_file(file), Err(Unusable::Version(2)));
    }

    #[test]
    fn only_the_same_workload_in_the_same_mesh_uses_a_file() {
        let stored = contents();
        let is_usable = |change: fn(&mut Origin)| {
            let mut own = stored.origin.clone();
            change(&mut own);
            stored.check(&own, stored.confirmed(), HOUR).is_ok()
        };

        assert!(is_usable(|_| {}));
        assert!(is_usable(|own| own.roots = vec![2, 3]));
        assert!(!is_usable(|own| own.roots = vec![3]));
        assert!(!is_usable(|own| own.roots.clear()));
        assert!(!is_usable(|own| own.workload = "shop/db-1/admin".into()));
        assert!(!is_usable(|own| own.cluster = "west".into()));
        assert!(!is_usable(|own| own.network.clear()));
    }

    #[test]
    fn only_a_file_within_the_maximum_age_is_used() {
        let stored = contents();
        let written = stored.confirmed();
        let too_old = Unusable::TooOld {
            age: 2 * HOUR,
            max_age: HOUR,
        };
        for (now, expected) in [
            (written + HOUR, Ok(())),
            (written + 2 * HOUR, Err(too_old)),
            (written - MAX_CLOCK_SKEW, Ok(())),
            (written - HOUR, Err(Unusable::FromTheFuture)),
        ] {
            assert_eq!(stored.check(&stored.origin, now, HOUR), expected);
        }
    }

    #[test]
    fn a_root_has_one_hash_in_any_bundle() {
        let block =
            |body| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        let both = root_hashes(&(block("AAAA") + &block("BB\r\nBB")));

        assert_ne!(both[0], both[1]);
        assert_eq!(root_hashes(&block("BBBB")), both[1..]);
    }
}
