// SPDX-License-Identifier: Apache-2.0
//! A directory of manifests as a remote cluster. Unlike an API server's, all its objects stay in memory.

use std::error::Error as _;
use std::path::{Path, PathBuf};

use cluster::{Batch, Diagnostic, Directory, Event, Severity, Source};
use model::index::remote::{KINDS, Reducer};

use super::{Failure, MAX_PROBLEMS, take_relists};

pub(super) struct DirectorySession {
    path: PathBuf,
    source: Source,
    pub(super) problems: Vec<String>,
}

impl DirectorySession {
    pub(super) async fn open(path: &Path, reducer: &mut Reducer) -> Result<Self, Failure> {
        let mut session = Self {
            path: path.to_owned(),
            source: open(path)?,
            problems: Vec::new(),
        };
        session.advance(reducer).await?;
        Ok(session)
    }

    pub(super) async fn advance(&mut self, reducer: &mut Reducer) -> Result<(), Failure> {
        let batch = next_batch(&mut self.source).await?;
        let is_relevant = |problem: &&Diagnostic| {
            problem.severity == Severity::Error
                && problem
                    .object
                    .as_ref()
                    .is_none_or(|key| KINDS.contains(&key.kind))
        };
        let problems = batch.problems.iter().filter(is_relevant);
        self.problems = problems
            .take(MAX_PROBLEMS)
            .map(ToString::to_string)
            .collect();
        reducer.apply(batch.events.into_iter().filter(|event| match event {
            Event::Applied(object) => KINDS.contains(&object.kind()),
            Event::Deleted(key) => KINDS.contains(&key.kind),
        }));
        Ok(())
    }

    pub(super) async fn complete(&mut self, reducer: &mut Reducer) -> Result<(), Failure> {
        let mut relists = take_relists(reducer);
        if relists.is_empty() {
            return Ok(());
        }
        let objects = next_batch(&mut open(&self.path)?).await?.events;
        while !relists.is_empty() {
            reducer.apply(objects.iter().filter(|event| {
                matches!(event, Event::Applied(object) if relists.iter().any(|(kind, _)| *kind == object.kind()))
            }));
            relists = take_relists(reducer);
        }
        Ok(())
    }
}

fn open(path: &Path) -> Result<Source, Failure> {
    Directory::open(path).map_err(|error| {
        let cause = error.source().map(|cause| format!(": {cause}"));
        Failure::Unreachable(format!("{error}{}", cause.unwrap_or_default()))
    })
}

async fn next_batch(source: &mut Source) -> Result<Batch, Failure> {
    let batch = source.next().await;
    let is_about_root = |problem: &&Diagnostic| {
        batch.incomplete
            && problem.severity == Severity::Error
            && problem.file.as_os_str().is_empty()
    };
    match batch.problems.iter().find(is_about_root) {
        Some(problem) => Err(Failure::Unreachable(problem.to_string())),
        None => Ok(batch),
    }
}
