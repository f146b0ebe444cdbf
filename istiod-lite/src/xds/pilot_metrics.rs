// SPDX-License-Identifier: Apache-2.0
//! istiod's basic metrics, under its names and with its label values.

use std::sync::Arc;
use std::time::Duration;

use model::output::xds::ResourceType;
use ops::metrics::Metrics;

use super::cache::XdsCache;
use super::istioctl::VERSION;

const PUSH_TIME_BUCKETS: &[f64] = &[0.01, 0.1, 1.0, 3.0, 5.0, 10.0, 20.0, 30.0];
const CONVERGENCE_BUCKETS: &[f64] = &[0.1, 0.5, 1.0, 3.0, 5.0, 10.0, 20.0, 30.0];
const SIZE_BUCKETS: &[f64] = &[1.0, 1e4, 1e6, 4e6, 1e7, 4e7];
/// The first byte of an encoded `Address` that holds a service: field 2, length-delimited.
const SERVICE_TAG: u8 = 0x12;

/// Describes the metrics, and registers those that are computed at each scrape.
pub(crate) fn register(metrics: &Metrics, cache: Arc<XdsCache>) {
    for (name, help) in [
        ("istio_build", "Istio component build info"),
        ("pilot_info", "Version of the control plane"),
        ("pilot_services", "Services that are served"),
        (
            "pilot_push_triggers",
            "Published changes of the configuration",
        ),
        ("pilot_xds", "Open xDS streams"),
        ("pilot_xds_pushes", "xDS responses sent"),
        (
            "pilot_total_xds_rejects",
            "xDS responses that a proxy rejected",
        ),
        (
            "pilot_xds_expired_nonce",
            "xDS requests with an unknown nonce",
        ),
        (
            "pilot_xds_push_time",
            "Seconds to build and queue an xDS response",
        ),
        ("pilot_xds_config_size_bytes", "Size of xDS responses"),
        (
            "pilot_proxy_convergence_time",
            "Seconds from a published change until it is queued for a proxy",
        ),
    ] {
        metrics.describe(name, help);
    }
    metrics.buckets("pilot_xds_push_time", PUSH_TIME_BUCKETS);
    metrics.buckets("pilot_proxy_convergence_time", CONVERGENCE_BUCKETS);
    metrics.buckets("pilot_xds_config_size_bytes", SIZE_BUCKETS);
    let constants = [
        metrics.gauge("istio_build", &[("component", "pilot"), ("tag", VERSION)]),
        metrics.gauge("pilot_info", &[("version", VERSION)]),
    ];
    let streams = metrics.gauge("pilot_xds", &[]);
    let services = metrics.gauge("pilot_services", &[]);
    let triggers = metrics.counter("pilot_push_triggers", &[("type", "ambient")]);
    // A series does not expire while this closure holds its handle.
    metrics.before_scrape(move || {
        constants.iter().for_each(|constant| constant.set(1.0));
        streams.increment(0.0);
        let tables = cache.read();
        let addresses = tables.table(ResourceType::Address).iter();
        let count = addresses.filter(|(_, entry)| entry.body().first() == Some(&SERVICE_TAG));
        services.set(count.count() as f64);
        triggers.absolute(tables.generation());
    });
}

fn short_name(kind: ResourceType) -> &'static str {
    match kind {
        ResourceType::Address => "wds",
        ResourceType::Authorization => "wads",
        other => other.label(),
    }
}

/// Counts one event of a type.
pub(super) fn count(name: &'static str, kind: ResourceType) {
    metrics::counter!(name, "type" => short_name(kind)).increment(1);
}

/// Records the size of a response and the time that it took to build.
pub(super) fn observe(kind: ResourceType, bytes: usize, elapsed: Duration) {
    metrics::histogram!("pilot_xds_push_time", "type" => short_name(kind)).record(elapsed);
    metrics::histogram!("pilot_xds_config_size_bytes", "type" => kind.url()).record(bytes as f64);
}
