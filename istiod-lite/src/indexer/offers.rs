// SPDX-License-Identifier: Apache-2.0
//! Passes the values that other replicas have confirmed to the indexer, which takes those newer than its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use tokio::sync::{mpsc, oneshot};

use crate::inputs::{Input, StoredInput};

/// A time further in the future would keep a value past its revocation.
const CLOCK_SKEW: Duration = Duration::from_secs(1);

/// The newest offered value of each input.
pub(super) type Offered = BTreeMap<Input, StoredInput>;

#[derive(Debug)]
pub(crate) struct Offer {
    pub(super) values: Offered,
    /// Gets the inputs that were taken, once they are published.
    pub(super) adopted: oneshot::Sender<BTreeSet<Input>>,
}

#[derive(Debug, Clone)]
pub(crate) struct Offers(mpsc::Sender<Offer>);

impl Offers {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Offer>) {
        let (sender, receiver) = mpsc::channel(1);
        (Self(sender), receiver)
    }

    /// Returns the inputs that were taken, or `None` if the indexer has stopped.
    pub(super) async fn offer(&self, mut values: Vec<StoredInput>) -> Option<BTreeSet<Input>> {
        let latest = SystemTime::now() + CLOCK_SKEW;
        values.retain(|value| value.read_at <= latest);
        values.sort_by_key(|value| value.read_at);
        let values = values
            .into_iter()
            .map(|value| (value.input.clone(), value))
            .collect();

        let (adopted, result) = oneshot::channel();
        self.0.send(Offer { values, adopted }).await.ok()?;
        result.await.ok()
    }
}
