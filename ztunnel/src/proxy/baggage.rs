// SPDX-License-Identifier: Apache-2.0
//! The `baggage` header of HBONE requests and responses.

use std::sync::Arc;

use hbone::wire::{Baggage, WorkloadKind};
use mesh::Workload;
use mesh::workload::WorkloadType;

/// The `baggage` metadata that describes a workload to its peers.
pub(crate) fn baggage(workload: &Workload) -> Baggage {
    let text = |text: &Arc<str>| Some(text.to_string()).filter(|text| !text.is_empty());
    let kind = match workload.workload_type {
        WorkloadType::Deployment => WorkloadKind::Deployment,
        WorkloadType::CronJob => WorkloadKind::CronJob,
        WorkloadType::Pod => WorkloadKind::Pod,
        WorkloadType::Job => WorkloadKind::Job,
    };
    Baggage {
        cluster: text(&workload.cluster_id),
        namespace: text(&workload.namespace),
        workload: text(&workload.workload_name).map(|name| (kind, name)),
        service: text(&workload.canonical_name),
        revision: text(&workload.canonical_revision),
        region: text(&workload.locality.region),
        zone: text(&workload.locality.zone),
    }
}
