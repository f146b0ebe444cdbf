// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: the messages of a connection transfer as the second release sent them. See
//! `tests/fixtures/v2/README.md`.

use prost::Message as _;

use super::{Envelope, Kind};
use crate::proxy::suspended::STATE_VERSION;

fn packet(name: &str) -> Kind {
    let package = env!("CARGO_MANIFEST_DIR");
    let bytes = std::fs::read(format!(
        "{package}/tests/fixtures/v2/handover/{name}.packet"
    ));
    Envelope::decode(&bytes.unwrap()[..]).unwrap().kind.unwrap()
}

#[test]
fn the_release_begins_with_the_current_state_version() {
    let Kind::Begin(begin) = packet("begin") else {
        panic!("another message");
    };

    assert_eq!(begin.state_version, STATE_VERSION);
    assert_eq!(begin.descriptors, 64);
}

#[test]
fn the_release_accepts_tunnels_of_the_current_state_version() {
    let Kind::Reply(reply) = packet("reply") else {
        panic!("another message");
    };

    assert_eq!(reply.refusal, None);
    assert_eq!(reply.state_version, STATE_VERSION);
    assert!(reply.accepts_tunnels && !reply.accepts_double_hbone);
}

#[test]
fn the_messages_of_a_batch_keep_their_meaning() {
    assert!(matches!(packet("offer"), Kind::Offer(offer) if offer.is_last));
    assert!(matches!(packet("commit"), Kind::Commit(commit) if commit.keys.is_some()));
    assert!(matches!(packet("finished"), Kind::Finished(finished) if finished.left.is_empty()));
}
