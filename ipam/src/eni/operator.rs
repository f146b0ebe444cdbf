// SPDX-License-Identifier: Apache-2.0
//! The operator's AWS settings, and the loop that feeds it CiliumNodes and pending pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use http_client::{Proxies, proxy};
use ipam_core::resource::{CiliumNode, IGNORE_ANNOTATION, Pod, unknown_fields};
use ipam_eni::client::{ClientConfig, CredentialSource, Ec2, Endpoint, Metadata};
use ipam_eni::inventory::Tags;
use ipam_eni::metric;
use ipam_eni::operator::{self, NodeStore, Operator};
use ops::env_vars::{Reader, Syntax, Variable, variable};
use ops::metrics::Metrics;
use serde::Deserialize;
use serde_json::Value;

use super::settings::{self, METADATA_ENDPOINT};
use crate::api::{Api, CILIUM_NODES, Key, PODS, WatchSpec};

const MAX_RESPONSE_BYTES: usize = 32 << 20;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The least time between two runs, during which changes are collected.
const MIN_RUN_INTERVAL: Duration = Duration::from_millis(10);

#[rustfmt::skip]
pub(crate) fn variables() -> Vec<Variable> {
    vec![
        variable("AWS_REGION", "", "Mode eni: the region; by default AWS_DEFAULT_REGION, else that of the instance").flag("aws-region"),
        variable("CILIUM_EC2_API_ENDPOINT", "", "Mode eni: the EC2 API, as a host or URL; by default the region's")
            .flag("ec2-api-endpoint"),
        variable("AWS_ENDPOINT_URL_STS", "", "Mode eni: the STS API, as a host or URL; by default the region's")
            .flag("aws-sts-endpoint"),
        METADATA_ENDPOINT,
        proxy::HTTP_PROXY,
        proxy::HTTPS_PROXY,
        proxy::NO_PROXY,
        variable("CILIUM_AWS_ENABLE_PREFIX_DELEGATION", "false", "Mode eni: assign /28 prefixes to Nitro and bare metal instances")
            .flag("aws-enable-prefix-delegation").syntax(Syntax::BOOLEAN),
        variable("CILIUM_AWS_RELEASE_EXCESS_IPS", "false", "Mode eni: return the addresses that a node does not need to their subnet")
            .flag("aws-release-excess-ips").syntax(Syntax::BOOLEAN),
        variable("CILIUM_EXCESS_IP_RELEASE_DELAY", "180s", "Mode eni: how long an address is in excess before it is returned")
            .flag("excess-ip-release-delay"),
        variable("CILIUM_CLUSTER_NAME", "default", "Mode eni: the cluster's name in the tags of new interfaces").flag("cluster-name"),
        variable("CILIUM_ENI_TAGS", "", "Mode eni: further tags of new interfaces, as KEY=VALUE").flag("eni-tags").syntax(Syntax::List),
        variable("CILIUM_ENI_GC_TAGS", "",
            "Mode eni: the tags of new interfaces by which detached ones are deleted; by default io.cilium/cilium-managed=true \
             and io.cilium/cluster-name")
            .flag("eni-gc-tags").syntax(Syntax::List),
        variable("CILIUM_ENI_GC_INTERVAL", "5m", "Mode eni: interval of the search for detached interfaces; 0 disables it")
            .flag("eni-gc-interval"),
        variable("CILIUM_ENI_RESYNC_INTERVAL", "1m", "Mode eni: interval at which interfaces and subnets are listed")
            .flag("eni-resync-interval"),
        variable("CILIUM_SUBNET_IDS_FILTER", "", "Mode eni: take addresses only from these subnets")
            .flag("subnet-ids-filter").syntax(Syntax::List),
        variable("CILIUM_SUBNET_TAGS_FILTER", "", "Mode eni: take addresses only from subnets with these tags, as KEY=VALUE")
            .flag("subnet-tags-filter").syntax(Syntax::List),
        variable("CILIUM_AWS_MAX_RESULTS_PER_CALL", "0",
            "Mode eni: the page size of lists of interfaces and security groups, 5 to 1000; 0 pages only when EC2 requires it")
            .flag("aws-max-results-per-call"),
        variable("CILIUM_LIMIT_IPAM_API_QPS", "4", "Mode eni: EC2 calls per second").flag("limit-ipam-api-qps"),
        variable("CILIUM_LIMIT_IPAM_API_BURST", "20", "Mode eni: EC2 calls in a burst").flag("limit-ipam-api-burst"),
        variable("CILIUM_PARALLEL_ALLOC_WORKERS", "50", "Mode eni: how many nodes are served at a time").flag("parallel-alloc-workers"),
    ]
}

/// The operator's settings for the mode `eni`.
pub(crate) struct OperatorFlags {
    region: Option<String>,
    ec2: Option<Endpoint>,
    sts: Option<Endpoint>,
    metadata: Metadata,
    proxies: Proxies,
    /// Every `AWS_*` variable. Some are secret, so none is recorded as an effective setting.
    environment: BTreeMap<String, String>,
    call_interval: Duration,
    burst: u32,
    max_results: u32,
    config: operator::Config,
}

impl OperatorFlags {
    pub(crate) fn read(reader: &mut Reader<'_>) -> Self {
        let environment = reader.with_prefix("AWS_").into_iter();
        let environment = environment.map(|(name, value)| (format!("AWS_{name}"), value));
        let cluster_name = reader.parse("CILIUM_CLUSTER_NAME");
        let mut garbage_tags = settings::tags(reader, "CILIUM_ENI_GC_TAGS");
        if garbage_tags.is_empty() {
            garbage_tags = Tags::from([
                ("io.cilium/cilium-managed".to_owned(), "true".to_owned()),
                ("io.cilium/cluster-name".to_owned(), cluster_name),
            ]);
        }
        let config = operator::Config {
            prefix_delegation: reader.select_by_bool(
                "CILIUM_AWS_ENABLE_PREFIX_DELEGATION",
                true,
                false,
            ),
            release_excess: reader.select_by_bool("CILIUM_AWS_RELEASE_EXCESS_IPS", true, false),
            release_delay: reader.duration("CILIUM_EXCESS_IP_RELEASE_DELAY"),
            interface_tags: settings::tags(reader, "CILIUM_ENI_TAGS"),
            garbage_tags,
            garbage_interval: reader.duration("CILIUM_ENI_GC_INTERVAL"),
            resync_interval: reader.duration("CILIUM_ENI_RESYNC_INTERVAL"),
            subnet_ids: reader.list("CILIUM_SUBNET_IDS_FILTER"),
            subnet_tags: settings::tags(reader, "CILIUM_SUBNET_TAGS_FILTER"),
            workers: reader.number_within("CILIUM_PARALLEL_ALLOC_WORKERS", 1..=1_000) as usize,
        };
        if config.resync_interval.is_zero() {
            reader.add_error("CILIUM_ENI_RESYNC_INTERVAL", "must not be zero");
        }
        Self {
            region: (reader.parsed("AWS_REGION", parse_region))
                .or_else(|| reader.parsed("AWS_DEFAULT_REGION", parse_region)),
            ec2: reader.optional("CILIUM_EC2_API_ENDPOINT"),
            sts: reader.optional("AWS_ENDPOINT_URL_STS"),
            metadata: settings::metadata(reader),
            proxies: Proxies::read(reader),
            environment: environment.collect(),
            call_interval: reader.value("CILIUM_LIMIT_IPAM_API_QPS", |text| match text.parse() {
                Ok(rate @ 0.001..=1e6) => Ok(Duration::from_secs_f64(1.0 / rate)),
                _ => Err("must be a number between 0.001 and 1000000".to_owned()),
            }),
            burst: reader.number_within("CILIUM_LIMIT_IPAM_API_BURST", 1..=1_000_000),
            max_results: reader.value("CILIUM_AWS_MAX_RESULTS_PER_CALL", |text| {
                match text.parse() {
                    Ok(size @ (0 | 5..=1_000)) => Ok(size),
                    _ => Err("must be 0, or between 5 and 1000".to_owned()),
                }
            }),
            config,
        }
    }

    fn client(&self, region: String) -> anyhow::Result<ClientConfig> {
        let endpoint = |configured: &Option<Endpoint>, service: &str| {
            let domain = if region.starts_with("cn-") {
                "amazonaws.com.cn"
            } else {
                "amazonaws.com"
            };
            let regional = || format!("{service}.{region}.{domain}").parse();
            configured
                .clone()
                .map_or_else(regional, Ok)
                .map_err(anyhow::Error::msg::<String>)
        };
        let sts = endpoint(&self.sts, "sts")?;
        let credentials =
            CredentialSource::from_environment(&self.environment, sts, self.metadata.clone());
        Ok(ClientConfig {
            endpoint: endpoint(&self.ec2, "ec2")?,
            proxies: self.proxies.clone(),
            credentials: credentials.map_err(|reason| anyhow!("AWS credentials: {reason}"))?,
            region,
            call_interval: self.call_interval,
            burst: self.burst,
            max_results: self.max_results,
            retry_delay: FIRST_RETRY_DELAY,
            max_response_bytes: MAX_RESPONSE_BYTES,
        })
    }
}

/// A region becomes part of a host name.
fn parse_region(text: &str) -> Result<String, String> {
    let is_valid = text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| "is not the name of a region".to_owned())
}

/// A CiliumNode, and the paths of its AWS fields that have no effect.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
struct ParsedNode {
    node: CiliumNode,
    unsupported: Vec<String>,
}

impl TryFrom<Value> for ParsedNode {
    type Error = serde_json::Error;

    fn try_from(raw: Value) -> Result<Self, Self::Error> {
        let node = CiliumNode::deserialize(&raw)?;
        let mut unsupported = unknown_fields(&raw, &node);
        unsupported.retain(|path| path.starts_with("spec.eni."));
        if !node.spec.ipam.static_ip_tags.is_empty() {
            unsupported.push("spec.ipam.static-ip-tags".to_owned());
        }
        Ok(Self { node, unsupported })
    }
}

struct ApiNodes(Api);

impl NodeStore for ApiNodes {
    fn is_leader(&self) -> bool {
        self.0.may_write()
    }

    async fn patch_status(&self, name: &str, patch: &Value) -> Result<Option<CiliumNode>, String> {
        match self
            .0
            .patch_status(&CILIUM_NODES, &Key::cluster(name), patch)
            .await
        {
            Ok(node) => serde_json::from_value(node)
                .map(Some)
                .map_err(|error| error.to_string()),
            Err(error) if matches!(error.code(), Some(404 | 409)) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Runs until it is dropped. Fails only without a region or with unusable credential settings.
pub(crate) async fn run(flags: OperatorFlags, api: Api, metrics: Metrics) -> anyhow::Result<()> {
    for (name, help) in metric::ALL {
        metrics.describe(name, help);
        if name.ends_with("_seconds") {
            metrics.buckets(name, metric::BUCKETS);
        }
    }
    let region = match flags.region.clone() {
        Some(region) => region,
        None => {
            let region = flags
                .metadata
                .region()
                .await
                .context("the region is unknown; set --aws-region")?;
            parse_region(&region)
                .map_err(|reason| anyhow!("instance metadata: {region:?} {reason}"))?
        }
    };
    let client = flags.client(region)?;
    tracing::info!(endpoint = %client.endpoint, region = client.region, "managing network interfaces");
    let mut operator = Operator::new(Ec2::new(client), flags.config, Instant::now());
    let mut nodes = api.watch::<ParsedNode>(WatchSpec::all(&CILIUM_NODES));
    let mut pods = api.watch::<Pod>(WatchSpec::all(&PODS).with_fields("status.phase=Pending"));
    nodes.listed().await;
    let mut changed: BTreeSet<Key> = nodes.objects().keys().cloned().collect();
    let store = ApiNodes(api);
    loop {
        let now = Instant::now();
        for key in std::mem::take(&mut changed) {
            match nodes.get(&key).filter(|parsed| !is_ignored(&parsed.node)) {
                Some(parsed) => {
                    operator.update(parsed.node.clone(), parsed.unsupported.clone(), now)
                }
                None => operator.remove(&key.name),
            }
        }
        let pending = pending_pods(pods.objects().values());
        let deadline = Box::pin(operator.run_once(&store, &pending, now)).await;
        tokio::time::sleep(MIN_RUN_INTERVAL).await;
        tokio::select! {
            biased;
            keys = nodes.changed() => changed = keys,
            _ = pods.changed() => {}
            () = tokio::time::sleep_until(deadline.into()) => {}
        }
    }
}

fn is_ignored(node: &CiliumNode) -> bool {
    let value = node.metadata.annotations.get(IGNORE_ANNOTATION);
    value.is_some_and(|value| value == "true")
}

/// The number of pods on each node that wait for an address.
fn pending_pods<'a>(pods: impl Iterator<Item = &'a Pod>) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for pod in pods.filter(|pod| !pod.spec.host_network && pod.status.pod_ips.is_empty()) {
        *counts.entry(pod.spec.node_name.clone()).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only parses: no client is created.
    fn parse(pairs: &[(&str, &str)]) -> (OperatorFlags, Result<String, String>) {
        let pairs = pairs
            .iter()
            .map(|&(name, value)| (name.to_owned(), value.to_owned()));
        let environment = pairs.collect();
        let mut reader = Reader::new(variables().leak(), &environment);
        let flags = OperatorFlags::read(&mut reader);
        let effective = reader.finish().map(|values| format!("{values:?}"));
        (flags, effective.map_err(|error| error.to_string()))
    }

    #[test]
    fn default_endpoints_follow_the_region_and_keys_stay_out_of_the_settings() {
        let (flags, effective) = parse(&[
            ("AWS_ACCESS_KEY_ID", "the-id"),
            ("AWS_SECRET_ACCESS_KEY", "the-secret"),
        ]);
        for (region, endpoint) in [
            ("eu-west-1", "https://ec2.eu-west-1.amazonaws.com"),
            ("cn-north-1", "https://ec2.cn-north-1.amazonaws.com.cn"),
        ] {
            let client = flags.client(region.to_owned()).unwrap();
            assert_eq!(client.endpoint.to_string(), endpoint);
            assert!(matches!(client.credentials, CredentialSource::Static(_)));
            assert!(!format!("{client:?} {effective:?}").contains("the-"));
        }
    }

    #[test]
    fn invalid_settings_are_named() {
        for (name, value) in [
            ("AWS_REGION", "a.test/"),
            ("CILIUM_EC2_API_ENDPOINT", "ftp://a.test"),
            ("CILIUM_LIMIT_IPAM_API_QPS", "0"),
            ("CILIUM_LIMIT_IPAM_API_QPS", "NaN"),
            ("CILIUM_AWS_MAX_RESULTS_PER_CALL", "4"),
            ("CILIUM_ENI_RESYNC_INTERVAL", "0"),
            ("CILIUM_ENI_GC_TAGS", "a"),
        ] {
            let error = parse(&[(name, value)]).1.unwrap_err();
            assert!(error.contains(name), "{error}");
        }
    }
}
