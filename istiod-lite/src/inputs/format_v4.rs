// SPDX-License-Identifier: Apache-2.0
//! Storage format version 4: a remote cluster's exports with a ServiceEntry. See `tests/fixtures/v4/README.md`.

use std::time::Duration;

use super::format_v3::restore;
use super::storage::{Document, Location, Storage, Validity};

#[tokio::test]
async fn no_field_of_the_stored_exports_is_dropped() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/v4");
    let validity = Validity {
        max_age: Duration::MAX,
    };
    let mut storage = Storage::new(
        Location::Directory(directory.into()),
        Document::Remotes,
        validity,
    );
    let stored = storage.load().await.remove(0);
    assert!(String::from_utf8_lossy(&stored.value).contains("web.global"));

    let index = restore(&stored);

    assert_eq!(
        Vec::from_iter(index.stored_exports()),
        [("Kubernetes-2", stored.value)]
    );
}
