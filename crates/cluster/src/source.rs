// SPDX-License-Identifier: Apache-2.0
//! The stream of batches that the directory and API server sources share.

use std::io::{self, PipeWriter};
use std::path::PathBuf;

use kinds::Batch;
use tokio::sync::mpsc;

use crate::client::ConnectionError;

/// Why a source could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("manifest directory {path}")]
    Directory { path: PathBuf, source: io::Error },
    #[error("manifest directory {path}: failed to watch for changes")]
    Watch { path: PathBuf, source: io::Error },
    #[error("failed to start the cluster watch thread: {0}")]
    Thread(io::Error),
    #[error(transparent)]
    Connection(#[from] ConnectionError),
}

/// A stream of batches. Dropping it stops the thread that produces them.
#[derive(Debug)]
pub struct Source {
    pub(crate) batches: mpsc::Receiver<Batch>,
    pub(crate) peeked: Option<Batch>,
    pub(crate) origin: Origin,
}

#[derive(Debug)]
pub(crate) enum Origin {
    Directory {
        /// Closing this pipe wakes the thread from `poll`.
        _shutdown: PipeWriter,
    },
    Api,
}

impl Source {
    /// Whether each change arrives in one batch. In a directory, one logical change may span several files.
    pub fn has_atomic_changes(&self) -> bool {
        matches!(self.origin, Origin::Api)
    }

    /// Waits for the next batch. The first is the full state and is sent even if it is empty; each later one has at
    /// least one event or a changed set of problems. Cancel safe.
    pub async fn next(&mut self) -> Batch {
        if let Some(batch) = self.peeked.take() {
            return batch;
        }
        let batch = self.batches.recv().await;
        batch.expect("broken invariant: the thread outlives its source")
    }

    /// Like [`Self::next`], which will return the same batch.
    pub async fn peek(&mut self) -> &Batch {
        let batch = self.next().await;
        self.peeked.insert(batch)
    }
}
