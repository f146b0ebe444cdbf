// SPDX-License-Identifier: Apache-2.0
//! Watches Kubernetes objects as typed events, and writes their status back. The types are in [`kinds`].
//!
//! A [`Source`] yields [`Batch`]es. The first is the full state and each later one a delta, with the current set of
//! [`Diagnostic`]s. It is backed by a [`Directory`] of manifests or by the [`Api`] server; consumers need not know which.
//!
//! | module | job |
//! |---|---|
//! | `api` | the API server source: one list and watch loop, and its three consumers: batches of all kinds, a [`Watch`] of one kind without a cache, and a [`Store`] of any resource |
//! | `directory` | the directory source: inotify, and the state of the manifest files |
//! | `client` | connection settings and requests to the API server |
//! | [`lease`] | leader election |
//! | [`status`] | writes status to the API server or to status files |
//! | `overlay` | the format of status files, and how they are merged into objects |
//!
//! The crate has no mesh logic: consumers interpret labels and policies.

mod api;
mod client;
// `ambient` also runs on macOS, which has no inotify.
#[cfg(target_os = "linux")]
mod directory;
#[cfg(test)]
mod format_v1;
#[cfg(test)]
mod format_v2;
#[cfg(test)]
mod format_v3;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod fuzzing;
pub mod lease;
mod overlay;
mod source;
pub mod status;

pub use api::{Api, Key, Resource, Store, Watch, WatchSpec, WatchUpdate, percent_encode};
pub use client::{Client, Connection, ConnectionError, Credentials, RequestError, ServerAddress};
#[cfg(target_os = "linux")]
pub use directory::Directory;
pub use kinds::{
    self, Batch, Diagnostic, Document, Documents, Event, Events, Kind, Object, ObjectKey, Severity,
    StatusPatch, check_subdomain, check_yaml, k8s_openapi, read_object,
};
pub use source::{OpenError, Source};
pub use status::{StatusError, StatusWriter, WriteOutcome};
