// SPDX-License-Identifier: Apache-2.0
//! Fuzzing entry point: feeds arbitrary packets through the ZDS decoder and the pod state machine.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

use capture::Netns;
use capture::seqpacket::Packet;

use super::message::{Message, decode};
use crate::pods::state::{Action, Pods};

/// One packet: its bytes and the number of attached descriptors.
pub struct FuzzPacket<'a> {
    pub bytes: &'a [u8],
    pub descriptors: usize,
    pub truncated: bool,
}

/// Processes one connection's packets in order. `descriptor` creates the attached descriptors. Every proxy start
/// succeeds if `starts` is true, and fails otherwise.
pub fn run_connection<'a>(
    packets: impl IntoIterator<Item = FuzzPacket<'a>>,
    descriptor: impl Fn() -> OwnedFd,
    starts: bool,
) {
    let mut pods: Pods<Netns> = Pods::new();
    let mut running = BTreeSet::new();
    pods.connected();
    for packet in packets {
        let message = decode(Packet {
            bytes: packet.bytes.to_vec(),
            fds: (0..packet.descriptors).map(|_| descriptor()).collect(),
            truncated: packet.truncated,
        });
        let actions = match message {
            Err(error) if error.is_recoverable() => continue,
            Err(_) => return,
            Ok(Message::Add(pod)) => pods.add(pod).actions,
            Ok(Message::Keep(uid)) => match pods.keep(uid) {
                Ok(()) => continue,
                Err(_) => return,
            },
            Ok(Message::Delete(uid)) => pods.delete(&uid),
            // Only drains the proxy; the set of running pods does not change.
            Ok(Message::Release(_)) => continue,
            Ok(Message::SnapshotSent) => match pods.snapshot_sent() {
                Ok(actions) => actions,
                Err(_) => return,
            },
        };
        for action in actions {
            match action {
                Action::Start(pod) if starts => {
                    running.insert(pod.uid.clone());
                    pods.started(pod);
                }
                Action::Start(pod) => pods.failed(pod),
                Action::Stop(uid) => assert!(running.remove(&uid), "{uid} was not running"),
                Action::Stay(uid) => assert!(running.contains(&uid), "{uid} was not running"),
            }
        }
        assert_eq!(pods.running_count(), running.len());
    }
}
