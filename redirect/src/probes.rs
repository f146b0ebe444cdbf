// SPDX-License-Identifier: Apache-2.0
//! How a pod tells the kubelet's probes, which speak no mutual TLS, from everybody else's plain text.
//!
//! Only the node knows whose socket a packet is from, and marks do not cross into a pod: the packet itself has to say it.
//! ```text
//!  rewritten   the source becomes a link-local address, as in Istio; some networks drop or masquerade that
//!  tagged      addresses stay; the SYN carries the pod's tag in two fields that mean nothing in a SYN
//! ```
//! The fields are the acknowledgment number and the urgent pointer (RFC 9293, 3.1), which no ordinary socket can set. Against
//! raw sockets a tag is a secret of the node and of one pod: what a pod sees of its own probes opens no other pod.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use aws_lc_rs::{hmac, rand};
use capture::contract::{PROBE_SOURCE_V4, PROBE_SOURCE_V6};
use zeroize::Zeroizing;

use crate::rules::{Family, Tag};

const KEY_FILE: &str = "probe-key";
const KEY_LENGTH: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    Rewritten,
    Tagged,
}

/// What lets a connection pass as a probe in one pod. The sources always do, so that a node may change its mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Probes {
    pub sources: Sources,
    pub tag: Option<Tag>,
}

/// The addresses that rewritten probes come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sources {
    pub v4: Ipv4Addr,
    pub v6: Ipv6Addr,
}

impl Default for Sources {
    fn default() -> Self {
        Self {
            v4: PROBE_SOURCE_V4,
            v6: PROBE_SOURCE_V6,
        }
    }
}

impl Sources {
    pub fn of(self, family: Family) -> IpAddr {
        match family {
            Family::V4 => self.v4.into(),
            Family::V6 => self.v6.into(),
        }
    }
}

/// The node's secret, from which the tags of its pods follow.
#[derive(Debug, Clone)]
pub struct Key(Box<hmac::Key>);

impl Key {
    pub fn new(secret: &[u8; KEY_LENGTH]) -> Self {
        Self(Box::new(hmac::Key::new(hmac::HMAC_SHA256, secret)))
    }

    /// The key of the agent before this one, so that a restart changes no rule; a new one where there is none.
    pub fn kept_in(run_dir: &Path) -> io::Result<Self> {
        let path = run_dir.join(KEY_FILE);
        let kept = Zeroizing::new(fs::read(&path).unwrap_or_default());
        if let Ok(secret) = kept.as_slice().try_into() {
            return Ok(Self::new(secret));
        }
        let mut secret = Zeroizing::new([0; KEY_LENGTH]);
        rand::fill(&mut *secret).map_err(|_| io::Error::other("no random numbers"))?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(path)?.write_all(&*secret)?;
        Ok(Self::new(&secret))
    }

    /// Deletes the stored key, if there is one.
    pub fn erase(run_dir: &Path) -> io::Result<()> {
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
            // Zero is what every SYN carries.
            acknowledgment: u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]).max(1),
            urgent: u16::from_be_bytes([bytes[4], bytes[5]]),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::rules::{Action, Match};

    #[test]
    fn what_is_printed_does_not_depend_on_the_secret() {
        let printed = |secret| {
            let key = Key::new(&[secret; KEY_LENGTH]);
            let (test, write) = (Match::Syn(key.tag("a")), Action::Tag(key.tag("a")));
            format!("{key:?} {test} {test:?} {write} {write:?}")
        };
        assert_eq!(printed(1), printed(2));
    }

    #[test]
    fn a_tag_outlasts_the_agent_and_is_of_one_pod_on_one_node() {
        let (node, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let tag = |folder: &Path, uid| Key::kept_in(folder).unwrap().tag(uid);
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
