// SPDX-License-Identifier: Apache-2.0
//! The inputs that are read apart from the cluster's watches, and that can be unavailable on their own.
//!
//! An input is present, absent or unknown. Only a confirmed absence removes anything. An unknown input keeps its last
//! value, and is listed here with its age. Each value that is not secret carries the time when it was last confirmed,
//! and the newest wins, wherever it comes from:
//!
//! ```text
//!  storage: ConfigMaps ◄──► replica ◄──► exchange ◄──► sealed copies at each proxy
//! ```

pub(crate) mod exchange;
mod format;
#[cfg(test)]
mod format_v3;
#[cfg(test)]
mod format_v4;
pub(crate) mod sealed;
pub(crate) mod storage;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use admin_api::istiod::UnknownInput;
use cluster::{Kind, ObjectKey};
use model::input::istio::request_authentication::JwksSource;
use ops::metrics::Metrics;
use parking_lot::Mutex;

pub(crate) use self::format::StoredInput;

const UNKNOWN: (&str, &str) = (
    "culvert_unknown_inputs",
    "Inputs that the control plane cannot read, by kind",
);
const AGE: (&str, &str) = (
    "culvert_unknown_input_age_seconds",
    "The longest time for which an input of a kind has been unreadable",
);

/// The numbers are part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
pub(crate) enum InputKind {
    Secret = 0,
    ConfigMap = 1,
    Jwks = 2,
    RemoteCluster = 3,
    WasmModule = 4,
    MeshConfig = 5,
    /// Records when another input stopped being needed.
    Dropped = 6,
    /// Since when a namespace names its hosts at gateways.
    HostAges = 7,
}

impl InputKind {
    const READ: [Self; 6] = [
        Self::Secret,
        Self::ConfigMap,
        Self::Jwks,
        Self::RemoteCluster,
        Self::WasmModule,
        Self::MeshConfig,
    ];

    fn label(self) -> &'static str {
        match self {
            Self::Secret => "Secret",
            Self::ConfigMap => "ConfigMap",
            Self::Jwks => "JWKS",
            Self::RemoteCluster => "cluster",
            Self::WasmModule => "module",
            Self::MeshConfig => "MeshConfig",
            Self::Dropped => "dropped",
            Self::HostAges => "hosts",
        }
    }
}

/// Identifies an input.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Input {
    pub(crate) kind: InputKind,
    pub(crate) name: String,
}

impl Input {
    pub(crate) fn new(kind: InputKind, name: &(impl ToString + ?Sized)) -> Self {
        let name = name.to_string();
        Self { kind, name }
    }

    /// A referenced Secret or ConfigMap.
    pub(crate) fn of_object(object: &ObjectKey) -> Self {
        let kind = match object.kind {
            Kind::Secret => InputKind::Secret,
            _ => InputKind::ConfigMap,
        };
        let namespace = object.namespace.as_deref().unwrap_or_default();
        Self::new(kind, &format_args!("{namespace}/{}", object.name))
    }

    pub(crate) fn mesh_config() -> Self {
        Self::new(InputKind::MeshConfig, model::wellknown::MESH_CONFIG)
    }

    pub(crate) fn of_jwks(source: &JwksSource) -> Self {
        Self::new(InputKind::Jwks, &source.id())
    }
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.label(), self.name)
    }
}

/// The inputs that are unknown now. The reader of an input keeps its entry current.
#[derive(Debug, Default)]
pub(crate) struct UnknownInputs(Mutex<BTreeMap<Input, Unknown>>);

#[derive(Debug)]
struct Unknown {
    /// When it was first unreadable, which may be before this process started.
    since: SystemTime,
    error: String,
}

impl UnknownInputs {
    /// Records a failed read.
    pub(crate) fn fail(&self, input: Input, error: &impl ToString) {
        let mut inputs = self.0.lock();
        let since = inputs.get(&input).map(|unknown| unknown.since);
        let since = since.unwrap_or_else(SystemTime::now);
        let error = error.to_string();
        inputs.insert(input, Unknown { since, error });
    }

    /// Records a failed read of an input whose value is from `since`.
    pub(crate) fn fail_since(&self, input: Input, since: SystemTime, error: &impl ToString) {
        let error = error.to_string();
        self.0.lock().insert(input, Unknown { since, error });
    }

    /// Records that the stored value of an input is in use.
    pub(crate) fn restore(&self, stored: &StoredInput) {
        let mut inputs = self.0.lock();
        let error = inputs.remove(&stored.input).map(|unknown| unknown.error);
        let error = error.unwrap_or_else(|| "it is not read yet".to_owned());
        let since = stored.read_at;
        inputs.insert(stored.input.clone(), Unknown { since, error });
    }

    /// Whether an input is unknown, and `other` was confirmed later than this replica's value.
    pub(crate) fn is_older_than(&self, other: &StoredInput) -> bool {
        self.since(&other.input)
            .is_some_and(|since| since < other.read_at)
    }

    /// Whether an input of a matching kind is unknown.
    pub(crate) fn any(&self, matches: impl Fn(InputKind) -> bool) -> bool {
        self.0.lock().keys().any(|input| matches(input.kind))
    }

    /// Records that an input was read, or is no longer needed.
    pub(crate) fn clear(&self, input: &Input) {
        self.0.lock().remove(input);
    }

    /// Forgets the inputs of a kind whose names are no longer needed.
    pub(crate) fn retain(&self, kind: InputKind, is_needed: impl Fn(&str) -> bool) {
        let mut inputs = self.0.lock();
        inputs.retain(|input, _| input.kind != kind || is_needed(&input.name));
    }

    /// Since when an input is unknown, if it is.
    pub(crate) fn since(&self, input: &Input) -> Option<SystemTime> {
        self.0.lock().get(input).map(|unknown| unknown.since)
    }

    pub(crate) fn report(&self) -> Vec<UnknownInput> {
        let inputs = self.0.lock();
        let report = inputs.iter().map(|(input, unknown)| UnknownInput {
            kind: input.kind.label().to_owned(),
            name: input.name.clone(),
            age_seconds: unknown.since.elapsed().unwrap_or_default().as_secs(),
            error: unknown.error.clone(),
        });
        report.collect()
    }

    pub(crate) fn register_metrics(self: Arc<Self>, metrics: &Metrics) {
        metrics.describe(UNKNOWN.0, UNKNOWN.1);
        metrics.describe(AGE.0, AGE.1);
        let gauges = InputKind::READ.map(|kind| {
            let gauge = |name| metrics.gauge(name, &[("kind", kind.label())]);
            (kind, gauge(UNKNOWN.0), gauge(AGE.0))
        });

        metrics.before_scrape(move || {
            let report = self.report();
            for (kind, count, age) in &gauges {
                let of_kind = report.iter().filter(|input| input.kind == kind.label());
                let oldest = of_kind.clone().map(|input| input.age_seconds).max();
                count.set(of_kind.count() as f64);
                age.set(oldest.unwrap_or_default() as f64);
            }
        });
    }
}
