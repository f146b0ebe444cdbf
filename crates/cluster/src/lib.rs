// SPDX-License-Identifier: Apache-2.0
//! Watches Kubernetes objects as typed events, and writes their status back.
//!
//! A [`Source`] yields [`Batch`]es. The first is the full state and each later one a delta, with the current set of
//! [`Problem`]s. It is backed by a [`Directory`] of manifests or by the [`Api`] server; consumers need not know which.
//!
//! ```text
//!  *.yaml *.yml *.json ──► tree ──► parse ──► manifests ──► Batch { events, problems }
//!  .status/**/*.json ────► overlay ─────────────▲
//!        ▲                                      │
//!        └── StatusWriter          watch (inotify) reports which files to read
//!
//!  API server ── a watch per kind ──► watchers ──► cache ──► Batch { events, problems }
//! ```
//!
//! The crate has no mesh logic: consumers interpret labels and policies.

pub mod documents;
pub mod kinds;
pub mod object;
pub mod problem;
pub mod source;

mod decode;
mod embedded;
mod encoding;
mod manifests;
mod packed;
mod parse;
mod tree;

pub mod api;
pub mod directory;
pub mod overlay;
pub mod status;
mod watch;

#[doc(hidden)]
pub mod fuzzing;

#[cfg(test)]
mod format_v1;

pub use api::{Api, Client, Connection, ConnectionError, RequestError, WatchSpec};
pub use directory::Directory;
pub use documents::{Document, Documents};
pub use embedded::check_yaml;
pub use k8s_openapi;
pub use object::{Kind, Object, ObjectKey};
pub use overlay::StatusPatch;
pub use parse::{check_subdomain, read_object};
pub use problem::{Problem, Severity};
pub use source::{Batch, Event, Events, OpenError, Source};
pub use status::{StatusError, StatusWriter};
