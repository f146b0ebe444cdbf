// SPDX-License-Identifier: Apache-2.0
//! One connection to a remote cluster, and the reducer that it feeds. A session ends at its first failure. The next
//! one lists everything again, so that no change is missed.

mod directory;
mod server;

use std::collections::BTreeSet;

use cluster::Kind;
use model::index::remote::Reducer;

use crate::kubeconfig::{Kubeconfig, Target};
use directory::DirectorySession;
use server::ServerSession;

/// The most problems that are reported per cluster.
const MAX_PROBLEMS: usize = 20;

/// Why a session ended.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The cluster does not answer, or rejects the credentials. It is cheap to try again.
    Unreachable(String),
    /// A kind cannot be read. Trying again lists the other kinds too.
    Watch(String),
}

/// What the reducer dropped and now needs, as kind and namespace.
type Relists = BTreeSet<(Kind, String)>;

fn take_relists(reducer: &mut Reducer) -> Relists {
    let relists = reducer.take_relists().into_iter();
    relists
        .map(|relist| (relist.kind, relist.namespace))
        .collect()
}

pub(crate) struct Session {
    pub(crate) reducer: Reducer,
    source: Source,
}

enum Source {
    Server(Box<ServerSession>),
    Directory(DirectorySession),
}

impl Session {
    /// Reads the whole cluster into an empty reducer.
    pub(crate) async fn open(
        kubeconfig: &Kubeconfig,
        mut reducer: Reducer,
    ) -> Result<Self, Failure> {
        let source = match &kubeconfig.0 {
            Target::Server(url, credentials) => {
                let connection =
                    cluster::Connection::with_credentials(url.clone(), (**credentials).clone());
                Source::Server(Box::new(
                    ServerSession::open(&connection, &mut reducer).await?,
                ))
            }
            Target::Directory(path) => {
                Source::Directory(DirectorySession::open(path, &mut reducer).await?)
            }
        };
        let mut session = Self { reducer, source };
        session.complete().await?;
        Ok(session)
    }

    /// Waits for a change and applies it. Cancel safe.
    pub(crate) async fn advance(&mut self) -> Result<(), Failure> {
        match &mut self.source {
            Source::Server(server) => server.advance(&mut self.reducer).await,
            Source::Directory(directory) => directory.advance(&mut self.reducer).await,
        }
    }

    /// Reads until the reducer lacks no object, so that its next update removes no endpoint that still exists.
    pub(crate) async fn complete(&mut self) -> Result<(), Failure> {
        match &mut self.source {
            Source::Server(server) => server.complete(&mut self.reducer).await,
            Source::Directory(directory) => directory.complete(&mut self.reducer).await,
        }
    }

    /// The objects that cannot be read. They keep their last valid form.
    pub(crate) fn problems(&self) -> Vec<String> {
        match &self.source {
            Source::Server(server) => server.problems(),
            Source::Directory(directory) => directory.problems.clone(),
        }
    }
}
