// SPDX-License-Identifier: Apache-2.0
//! Kubelet probe detection: how a pod distinguishes probes, which cannot use mTLS, from other plaintext traffic.
//!
//! Only the host knows which socket sent a packet, and marks do not cross network namespaces, so the packet itself must
//! identify the probe:
//! ```text
//!  rewritten   SNAT to a link-local address, as in Istio; some networks drop or masquerade that
//!  tagged      addresses are unchanged; the SYN carries the pod's tag in two fields that a SYN does not use
//! ```
//! The fields are the acknowledgment number and the urgent pointer (RFC 9293, 3.1), which no ordinary socket can set.
//! To resist raw sockets, each tag is a secret between the node and one pod: a pod's own tag is useless against other
//! pods.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use aws_lc_rs::{hmac, rand};
use capture::contract::{PROBE_SOURCE_V4, PROBE_SOURCE_V6};
use zeroize::Zeroizing;

use crate::rules::model::{Family, Tag};

const KEY_FILE: &str = "probe-key";
const KEY_LENGTH: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ProbeMode {
    Rewritten,
    Tagged,
}

/// How one pod recognizes probes. The SNAT sources are always accepted, so that a node can change its mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProbeOptions {
    pub sources: ProbeSources,
    pub tag: Option<Tag>,
}

/// The addresses that rewritten probes come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeSources {
    pub v4: Ipv4Addr,
    pub v6: Ipv6Addr,
}

impl Default for ProbeSources {
    fn default() -> Self {
        Self {
            v4: PROBE_SOURCE_V4,
            v6: PROBE_SOURCE_V6,
        }
    }
}

impl ProbeSources {
    pub fn for_family(self, family: Family) -> IpAddr {
        match family {
            Family::V4 => self.v4.into(),
            Family::V6 => self.v6.into(),
        }
    }
}

/// The node's HMAC key, from which the tags of its pods are derived.
#[derive(Debug, Clone)]
pub struct ProbeKey(Box<hmac::Key>);

impl ProbeKey {
    pub fn new(secret: &[u8; KEY_LENGTH]) -> Self {
        Self(Box::new(hmac::Key::new(hmac::HMAC_SHA256, secret)))
    }

    /// Loads the previous agent's key, so that a restart changes no rule. Creates one if there is none.
    pub(crate) fn load_or_create(run_dir: &Path) -> io::Result<Self> {
        let path = run_dir.join(KEY_FILE);
        let stored = Zeroizing::new(fs::read(&path).unwrap_or_default());
        if let Ok(secret) = stored.as_slice().try_into() {
            return Ok(Self::new(secret));
        }
        let mut secret = Zeroizing::new([0; KEY_LENGTH]);
        rand::fill(&mut *secret)
            .map_err(|_| io::Error::other("failed to generate random bytes"))?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(path)?.write_all(&*secret)?;
        Ok(Self::new(&secret))
    }

    /// Deletes the stored key, if there is one.
    pub(crate) fn delete(run_dir: &Path) -> io::Result<()> {
        match fs::remove_file(run_dir.join(KEY_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// The tag of the pod with this UID.
    pub fn tag(&self, uid: &str) -> Tag {
        let signed = hmac::sign(&self.0, uid.as_bytes());
        let bytes = signed.as_ref();
        Tag {
            // Zero would match an untagged SYN.
            acknowledgment: u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]).max(1),
            urgent: u16::from_be_bytes([bytes[4], bytes[5]]),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::rules::model::{Action, Match};

    #[test]
    fn formatted_output_does_not_reveal_the_secret() {
        let printed = |secret| {
            let key = ProbeKey::new(&[secret; KEY_LENGTH]);
            let (test, write) = (Match::Syn(key.tag("a")), Action::Tag(key.tag("a")));
            format!("{key:?} {test} {test:?} {write} {write:?}")
        };
        assert_eq!(printed(1), printed(2));
    }

    #[test]
    fn tag_survives_a_restart_and_is_unique_per_pod_and_node() {
        let (node, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let tag = |dir: &Path, uid| ProbeKey::load_or_create(dir).unwrap().tag(uid);
        let first = tag(node.path(), "a");
        assert_eq!(tag(node.path(), "a"), first);
        assert_ne!(tag(node.path(), "b"), first);
        assert_ne!(tag(other.path(), "a"), first);

        let file = node.path().join(KEY_FILE);
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        fs::write(&file, "cut off").unwrap();
        assert_ne!(tag(node.path(), "a"), first);
        assert_eq!(fs::read(&file).unwrap().len(), KEY_LENGTH);
    }
}
